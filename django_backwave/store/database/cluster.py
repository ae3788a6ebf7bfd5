"""Detects read-only servers, and MySQL or MariaDB clusters in which several nodes accept writes.

Such clusters matter because the store relies on row locks, which don't reach across nodes. The detection uses
only ``SHOW`` statements, which need no privilege.
"""

from contextlib import closing
from enum import Enum, auto
from functools import cache
from typing import NamedTuple

from django.db import connections

#: To detect writes on other Galera nodes, the commit counters are read twice, at least this far apart.
MIN_SAMPLE_SECONDS = 3.0

#: Sentences for the warnings about a cluster in which several nodes accept writes: the risk, and two fixes.
MULTI_WRITER_RISK = (
    "jobs that come after others may start minutes late, and an enqueue may abort its caller's transaction"
)
SINGLE_PRIMARY_ADVICE = "Put the group into single-primary mode."
SINGLE_NODE_ADVICE = "Send all writes to one node, through a proxy that keeps the others in reserve."

_CLUSTER_VARIABLES = ("wsrep_on", "group_replication_group_name", "group_replication_single_primary_mode")
_EPOCH_STATUS_NAMES = ("wsrep_gcomm_uuid", "wsrep_cluster_conf_id", "uptime", "uptime_since_flush_status")


class Cluster(Enum):
    """The clusters in which several nodes can take writes."""

    MULTI_PRIMARY_GROUP = auto()
    GALERA = auto()


class RemoteCommitBounds(NamedTuple):
    """Bounds for how many commits other Galera nodes have made, counted from an arbitrary zero.

    The counts are comparable only within one ``epoch``. The epoch changes when the connection reaches another
    node, when a node joins or leaves, and at FLUSH STATUS.
    """

    epoch: tuple[str, str, int]
    least: int
    most: int


def detect_cluster(using: str) -> Cluster | None:
    """Return the kind of cluster, if it can have several writers. Only MySQL and MariaDB are asked."""
    if connections[using].vendor != "mysql":
        return None
    found = _run_show("VARIABLES", _CLUSTER_VARIABLES, using)
    if found.get("group_replication_group_name") and found["group_replication_single_primary_mode"] == "OFF":
        return Cluster.MULTI_PRIMARY_GROUP
    return Cluster.GALERA if found.get("wsrep_on") == "ON" else None


@cache
def is_cluster_node(using: str) -> bool:
    """Whether the server is a Galera or Group Replication node, whose row locks other nodes don't see."""
    connection = connections[using]
    # Bypass Django's query log, or a user's assertNumQueries would depend on which test runs first.
    with connection.wrap_database_errors, closing(connection.create_cursor()) as cursor:
        cursor.execute("SHOW GLOBAL VARIABLES WHERE Variable_name IN (%s, %s)", _CLUSTER_VARIABLES[:2])
        return any(value not in ("OFF", "", None) for _, value in cursor.fetchall())


def read_remote_commits(using: str) -> RemoteCommitBounds | None:
    """Return a lower and an upper bound for the number of commits that other Galera nodes have made.

    Returns None if the server has no such counters, or if they became incomparable during the read.

    The other nodes' commits are this node's total commits minus the commits that it has sent. But a node
    sends each commit before applying it, and one statement reads the counters in no fixed order. So the
    counters are read one by one, and each running thread counts as a commit that is sent but not applied.
    """
    names = ("wsrep_replicated", "threads_running", "wsrep_last_committed", "wsrep_replicated")
    try:
        answers = [_run_show("STATUS", (name, *_EPOCH_STATUS_NAMES), using) for name in names]
        sent, running, committed, sent_after = (
            int(each[name]) for name, each in zip(names, answers, strict=True)
        )
        epoch, *others = {_counter_epoch(each) for each in answers}
    except KeyError:
        return None
    return (
        None
        if others
        else RemoteCommitBounds(epoch, least=committed - sent_after, most=committed - sent + running)
    )


def count_remote_commits(before: RemoteCommitBounds | None, after: RemoteCommitBounds | None) -> int:
    """Return how many commits other nodes have certainly made between two readings."""
    if before is None or after is None or before.epoch != after.epoch:
        return 0
    return max(0, after.least - before.most)


def _counter_epoch(status: dict[str, str]) -> tuple[str, str, int]:
    node, members, uptime, since_flush = (status[name] for name in _EPOCH_STATUS_NAMES)
    return node, members, int(uptime) - int(since_flush)


def _run_show(section: str, names: tuple[str, ...], using: str) -> dict[str, str]:
    with connections[using].cursor() as cursor:
        listed = ", ".join(["%s"] * len(names))
        cursor.execute(f"SHOW GLOBAL {section} WHERE Variable_name IN ({listed})", names)
        return {name.lower(): value for name, value in cursor.fetchall()}
