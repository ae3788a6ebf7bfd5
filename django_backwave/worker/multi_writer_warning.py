"""Logs when the database is a cluster with several writers."""

import logging
import math
from collections.abc import Callable

from django.db import DatabaseError

from django_backwave.store.database import cluster
from django_backwave.store.database.cluster import HARM, ONE_NODE, ONE_PRIMARY, Cluster
from django_backwave.store.database.errors import in_doubt
from django_backwave.worker import clock

EVERY = 180.0


class WritersWatch:
    """Runs the doctor's check for a multi-writer cluster, in the poller's thread.

    The poller must not sleep between two samples, so each check compares with the previous check's sample.
    """

    def __init__(self, using: str, *, log: Callable[..., None]) -> None:
        self._using, self._log = using, log
        self._due_at = -math.inf
        self._before: cluster.Commits | None = None

    def look_if_due(self) -> None:
        """Check at startup, and then every few minutes. Raises only if the connection is lost."""
        if clock.monotonic() < self._due_at:
            return
        self._due_at = clock.monotonic() + EVERY
        try:
            self._look()
        except DatabaseError as error:
            # A refused query doesn't affect jobs, and the doctor reports it.
            if in_doubt(error):
                raise

    def _look(self) -> None:
        match cluster.cluster_of(self._using):
            case Cluster.MULTI_PRIMARY_GROUP:
                self._log(logging.ERROR, "action=several_writers cluster=group: %s", f"{HARM}. {ONE_PRIMARY}")
            case Cluster.GALERA:
                self._compare(cluster.commits(self._using))

    def _compare(self, after: cluster.Commits | None) -> None:
        before, self._before = self._before, after
        if count := cluster.by_others(before, after):
            self._log(
                logging.WARNING,
                "action=several_writers cluster=galera commits=%s: %s",
                count,
                f"other nodes commit too. If they write to this database, {HARM}. {ONE_NODE}",
            )
        elif after and (before is None or before.epoch != after.epoch):
            self._due_at = clock.monotonic() + cluster.WATCH  # this was the first sample, so check again soon
