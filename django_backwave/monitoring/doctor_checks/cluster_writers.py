"""Checks that only one node of a database cluster accepts writes."""

import time
from collections.abc import Iterator

from django_backwave.monitoring.doctor_checks.results import Result, Severity, counted
from django_backwave.store.database import cluster
from django_backwave.store.database.cluster import HARM, ONE_NODE, ONE_PRIMARY, Cluster


def check_writers(*, using: str) -> Iterator[Result]:
    """Report a MySQL group or a Galera cluster in which other nodes take writes too."""
    match cluster.cluster_of(using):
        case Cluster.MULTI_PRIMARY_GROUP:
            text = f"The group is in multi-primary mode: {HARM}."
            yield Result(check="writers", severity=Severity.ERROR, text=text, remedy=ONE_PRIMARY)
        case Cluster.GALERA:
            yield _watch_galera(using)


def _watch_galera(using: str) -> Result:
    before = cluster.commits(using)
    time.sleep(cluster.WATCH)
    if count := cluster.by_others(before, cluster.commits(using)):
        severity = Severity.WARNING
        text = (
            f"Other Galera nodes made at least {counted(count, 'commit')} in {cluster.WATCH:g} s. "
            f"If they write to this database, {HARM}."
        )
    else:
        severity = Severity.NOTE
        text = f"This is a Galera node. No other was seen to commit in {cluster.WATCH:g} s."
    return Result(check="writers", severity=severity, text=text, remedy=ONE_NODE)
