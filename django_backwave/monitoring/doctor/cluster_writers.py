"""Checks that only one node of a database cluster accepts writes."""

import time
from collections.abc import Iterator

from django_backwave.monitoring.doctor.results import CheckResult, Severity, format_count
from django_backwave.store.database import cluster
from django_backwave.store.database.cluster import (
    MULTI_WRITER_RISK,
    SINGLE_NODE_ADVICE,
    SINGLE_PRIMARY_ADVICE,
    Cluster,
)


def check_cluster_writers(*, using: str) -> Iterator[CheckResult]:
    """Report a MySQL group or a Galera cluster in which other nodes take writes too."""
    match cluster.detect_cluster(using):
        case Cluster.MULTI_PRIMARY_GROUP:
            text = f"The group is in multi-primary mode: {MULTI_WRITER_RISK}."
            yield CheckResult(
                check="writers", severity=Severity.ERROR, text=text, remedy=SINGLE_PRIMARY_ADVICE
            )
        case Cluster.GALERA:
            yield _check_galera_commits(using)


def _check_galera_commits(using: str) -> CheckResult:
    before = cluster.read_remote_commits(using)
    time.sleep(cluster.MIN_SAMPLE_SECONDS)
    if count := cluster.count_remote_commits(before, cluster.read_remote_commits(using)):
        severity = Severity.WARNING
        text = (
            f"Other Galera nodes made at least {format_count(count, 'commit')} in "
            f"{cluster.MIN_SAMPLE_SECONDS:g} s. If they write to this database, {MULTI_WRITER_RISK}."
        )
    else:
        severity = Severity.NOTE
        text = f"This is a Galera node. No other was seen to commit in {cluster.MIN_SAMPLE_SECONDS:g} s."
    return CheckResult(check="writers", severity=severity, text=text, remedy=SINGLE_NODE_ADVICE)
