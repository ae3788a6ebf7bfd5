"""Chooses the database of an enqueue, and finds that of a job. Without shards it is the jobs' database."""

from collections.abc import Collection, Iterator
from contextlib import nullcontext
from itertools import batched
from traceback import walk_stack
from uuid import UUID

from django.db import DEFAULT_DB_ALIAS, DatabaseError, InterfaceError, connections

from django_backwave import conf, shards
from django_backwave.core.bridge import DELIVER
from django_backwave.exceptions import ForeignTransaction, InvalidShard
from django_backwave.store.database.silence import unless_silent
from django_backwave.store.database.transactions import CALLBACKS, in_transaction

#: Ids per statement.
BATCH = 500


class Located(str):
    """A job's id with its database. It spares the search through a backend's methods, which take only ids."""

    __slots__ = ("database",)
    database: str


def located(job_id: str, database: str | None) -> str:
    """Return an id that tells its database, if that is known."""
    if database is None:
        return job_id
    text = Located(job_id)
    text.database = database
    return text


def for_enqueue(task: object) -> str:
    """Return the database of a task's jobs. Raises InvalidShard or ForeignTransaction."""
    if (named := getattr(task, "database", None)) is not None:
        return shards.checked(named, "using(database=)")
    # With an outbox, the open transaction is that of the outbox.
    return conf.jobs_database() if getattr(task, "outbox", None) else for_write()


def for_write() -> str:
    """Return the shard that a block names, else that of the open transaction, else the jobs' database."""
    home, aliases = conf.jobs_database(), conf.shards()
    if not aliases or conf.chosen.get():
        return home
    # A worker or a router has a reason for its shard; a mere default gives way to another one's transaction.
    is_meant = conf.served or home not in (conf.value("DATABASE"), DEFAULT_DB_ALIAS)
    if is_meant and home in aliases and in_transaction(connections[home]):
        return home
    known = connections.all(initialized_only=True)
    busy = [each.alias for each in known if in_transaction(each) and each.alias in aliases]
    if len(busy) > 1 and not conf.value("ALLOW_SEPARATE_TRANSACTION"):
        raise ForeignTransaction(
            f"Transactions are open on the shards {busy[0]!r} and {busy[1]!r}, and a job can join only one. "
            f"Name it: using(database={busy[0]!r}), or with on_shard({busy[0]!r})."
        )
    if busy:
        return busy[0] if len(busy) == 1 else home
    return next((alias for alias in _just_committed() if alias in aliases), home)


def _just_committed() -> Iterator[str]:
    """Yield the aliases whose ``on_commit`` callbacks are running, the innermost first."""
    for frame, _ in walk_stack(None):
        if frame.f_code is CALLBACKS:
            yield frame.f_locals["self"].alias
        elif frame.f_code.co_qualname == "TestCase.captureOnCommitCallbacks":
            yield frame.f_locals["using"]


def for_operation(using: str | None, what: str) -> str:
    """Return the database of an operation without ids, which must not seem to hold for all shards."""
    if using is None and conf.shards() and not conf.named_database():
        first = conf.shards()[0]
        raise InvalidShard(
            f"{what} works in one shard, and none is named. Pass using={first!r}, or call it inside "
            f"with on_shard({first!r}); for all shards, in a loop."
        )
    return using or conf.jobs_database()


def searched() -> list[str]:
    """Return the databases in which a job may be, the likeliest first."""
    home = conf.jobs_database()
    return list(dict.fromkeys([home, *conf.job_databases()])) if conf.shards() else [home]


def in_view() -> list[str]:
    """Return the databases of a test's helpers: the one that a block names, or else all."""
    return [alias] if (alias := conf.chosen.get()) else searched()


def of_job(job_id: UUID, remembered: object = None) -> str | None:
    """Return the database that has a job, or None. ``remembered``: what its result or handle says."""
    if not conf.shards():
        return conf.jobs_database()
    told = shards.known(remembered) if isinstance(remembered, str) else None
    return told or next(iter(of_jobs([job_id])), None)


def of_jobs(job_ids: Collection[UUID]) -> dict[str, list[UUID]]:
    """Return the jobs that each database has, and ask no further once all are found.

    If one is not found and a shard is away, that shard's error is raised: the job may be there.
    """
    found: dict[str, list[UUID]] = {}
    left, away = list(dict.fromkeys(job_ids)), list[Exception]()
    for alias in searched():
        if not left:
            break
        try:
            there = _those_in(alias, left)
        except (DatabaseError, InterfaceError) as error:
            error.add_note(f"While looking for the job {left[0]} in the database {alias!r}.")
            if in_transaction(connections[alias]):  # it is broken now, and its owner must know
                raise
            away.append(error)
            continue
        if there:
            found[alias] = [each for each in left if each in there]
            left = [each for each in left if each not in there]
    if left and away:
        raise away[0]
    return found


def _those_in(alias: str, job_ids: list[UUID]) -> set[UUID]:
    from django_backwave.models import Job  # this module may load before the models

    # A delivery in an outbox has the id of its job.
    jobs = Job.objects.using(alias).exclude(name=DELIVER).values_list("pk", flat=True)
    with nullcontext() if in_transaction(connections[alias]) else unless_silent(alias):
        return {id for batch in batched(job_ids, BATCH) for id in jobs.filter(pk__in=batch)}
