"""Logs when the database is a cluster with several writers."""

import logging
import math
from collections.abc import Callable

from django.db import DatabaseError

from django_backwave.store.database import cluster
from django_backwave.store.database.cluster import (
    MULTI_WRITER_RISK,
    SINGLE_NODE_ADVICE,
    SINGLE_PRIMARY_ADVICE,
    Cluster,
)
from django_backwave.store.database.errors import may_have_been_applied
from django_backwave.worker import clock

CHECK_INTERVAL_SECONDS = 180.0


class MultiWriterCheck:
    """Runs the doctor's check for a multi-writer cluster, in the poller's thread.

    On Galera, other writers are detected by comparing two samples of the commit counters. The poller must not
    sleep between them, so each check takes one sample, and compares it with the previous check's.
    """

    def __init__(self, using: str, *, log: Callable[..., None]) -> None:
        self._using, self._log = using, log
        self._due_at = -math.inf
        self._previous_commits: cluster.RemoteCommitBounds | None = None

    def check_if_due(self) -> None:
        """Check at startup, and then every few minutes. Raises only if the connection is lost."""
        if clock.monotonic() < self._due_at:
            return
        self._due_at = clock.monotonic() + CHECK_INTERVAL_SECONDS
        try:
            self._check_cluster()
        except DatabaseError as error:
            # Raise only if the connection was lost. A refused query, as for lack of a privilege, doesn't
            # affect jobs, and ``backwave_doctor`` reports it.
            if may_have_been_applied(error):
                raise

    def _check_cluster(self) -> None:
        match cluster.detect_cluster(self._using):
            case Cluster.MULTI_PRIMARY_GROUP:
                self._log(
                    logging.ERROR,
                    "action=several_writers cluster=group: %s",
                    f"{MULTI_WRITER_RISK}. {SINGLE_PRIMARY_ADVICE}",
                )
            case Cluster.GALERA:
                self._warn_if_other_nodes_commit(cluster.read_remote_commits(self._using))

    def _warn_if_other_nodes_commit(self, after: cluster.RemoteCommitBounds | None) -> None:
        before, self._previous_commits = self._previous_commits, after
        if count := cluster.count_remote_commits(before, after):
            self._log(
                logging.WARNING,
                "action=several_writers cluster=galera commits=%s: %s",
                count,
                f"other nodes commit too. If they write to this database, {MULTI_WRITER_RISK}. "
                f"{SINGLE_NODE_ADVICE}",
            )
        elif after and (before is None or before.epoch != after.epoch):
            # There is no earlier sample to compare with, so take the second one soon.
            self._due_at = clock.monotonic() + cluster.MIN_SAMPLE_SECONDS
