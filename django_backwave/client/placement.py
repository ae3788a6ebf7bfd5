"""Chooses the database of an enqueue, and finds that of a job. Without shards it is the jobs' database."""

from collections.abc import Collection, Iterable
from contextlib import nullcontext
from itertools import batched
from typing import NoReturn
from uuid import UUID

from django.db import DEFAULT_DB_ALIAS, DatabaseError, InterfaceError, connections, router
from django.db.models import Model

from django_backwave import conf, shards
from django_backwave.core.bridge import DELIVER
from django_backwave.exceptions import ForeignTransaction, InvalidShard
from django_backwave.store.database.open_transactions import caller_has_transaction
from django_backwave.store.database.transactions import calling_back, will_write
from django_backwave.store.database.unresponsive import unless_silent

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
    if (outbox := getattr(task, "outbox", None)) is None:
        return for_write()
    if outbox in conf.shards():  # or a view and a handler would send it to different databases
        raise InvalidShard(f"The outbox {outbox!r} is a shard, so say where the job goes: add database=....")
    return _home()  # the open transaction is that of the outbox


def for_write() -> str:
    """Return the shard that the caller is working on, else the jobs' database."""
    if not conf.shards():
        return conf.named_database() or conf.usual_database()
    return implied() or _home()


def for_name(what: str, otherwise: str | None = None) -> str:
    """Return the shard in which a name or a key is meant. The usual database must not answer for all."""
    if not conf.shards():
        return conf.jobs_database()
    chosen = implied() or (_home() if conf.served or conf.routed_shard() else otherwise)
    return chosen or _refuse_unnamed(what)


def for_operation(using: str | None, what: str) -> str:
    """Return the database of an operation without ids, which must not seem to hold for all shards.

    The operation reads before it writes, so a transaction of the caller's takes SQLite's write lock here.
    """
    if using is None and conf.shards() and not conf.named_database():
        _refuse_unnamed(what)
    using = using or conf.jobs_database()
    will_write(using)
    return using


def _refuse_unnamed(what: str) -> NoReturn:
    raise InvalidShard(
        f"{what} works in one shard, and none is named. Call it inside `with on_shard(alias):`, for one or "
        f"each of {', '.join(map(repr, conf.job_databases()))}."
    )


def _home() -> str:
    if not conf.named_database() and (routed := conf.routed_shard()):
        return shards.checked(routed, "A router that sends jobs somewhere")
    return conf.jobs_database()


def implied() -> str | None:
    """Return the shard of a block, of the open transaction, or of the running ``on_commit`` callback."""
    if chosen := conf.chosen.get():
        return chosen
    aliases, known = conf.shards(), connections.all(initialized_only=True)
    busy = [each.alias for each in known if caller_has_transaction(each) and each.alias in aliases]
    committed = next((alias for alias in calling_back() if alias in aliases), None)
    candidates = list(dict.fromkeys([*busy, *filter(None, [committed])]))
    if len(candidates) < 2:
        return next(iter(candidates), None)
    if committed is None and (own := conf.served or conf.routed_shard()) in busy:
        return own
    if conf.value("ALLOW_SEPARATE_TRANSACTION"):
        return committed
    first, second, *_ = candidates
    raise ForeignTransaction(
        f"The shards {first!r} and {second!r} both have a transaction or its callback under way, and a job "
        f"can belong to only one. Name it: using(database={first!r}), or with on_shard({first!r})."
    )


def refuse_foreign_rows(rows: Iterable[Model], using: str) -> None:
    """Raise InvalidShard for an instance that the handler would save over a row of its own shard."""
    from django_backwave.store.database.aliases import address_of  # this module may load before the models

    # Any other alias may be a replica, whose rows are rightly saved elsewhere.
    writable = {*conf.job_databases(), DEFAULT_DB_ALIAS} - {using}
    for row in rows:
        if (own := row._state.db) is None or own not in writable:
            continue
        with shards.in_database(using):
            saved_to = router.db_for_write(type(row), instance=row)
        if {own, saved_to} & set(conf.shards()) and address_of(saved_to) != address_of(own):
            raise InvalidShard(
                f"This {row._meta.label} is from the database {own!r}, but the job goes to {using!r}, where "
                f"save() would write it to {saved_to!r}. Pass its values, or enqueue in {own!r}."
            )


def searched() -> list[str]:
    """Return the databases in which a job may be, the likeliest first."""
    home = conf.jobs_database()
    return list(dict.fromkeys([home, *conf.job_databases()])) if conf.shards() else [home]


def in_view() -> list[str]:
    """Return the databases of a test's helpers: the one that a block names, or else all."""
    return [alias] if (alias := conf.chosen.get()) else searched()


def of_job(job_id: UUID, remembered: object = None) -> str | None:
    """Return the database that has a job or gets it from an outbox, or None.

    ``remembered`` is what its result or handle says.
    """
    if not conf.shards():
        return conf.jobs_database()
    told = shards.known(remembered) if isinstance(remembered, str) else None
    return told or next(iter(of_jobs([job_id])), None) or _delivered_to(job_id)


def _delivered_to(job_id: UUID) -> str | None:
    """Without this, a caller would fall back on the usual database, and take a delivery there for the job."""
    from django_backwave.store.latches import find_shard  # this module may load before the models

    return next((shards.known(there) for _, there in find_shard.find([job_id], searched())), None)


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
            if caller_has_transaction(connections[alias]):  # it is broken now, and its owner must know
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
    with nullcontext() if caller_has_transaction(connections[alias]) else unless_silent(alias):
        return {id for batch in batched(job_ids, BATCH) for id in jobs.filter(pk__in=batch)}
