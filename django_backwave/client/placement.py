"""Chooses the database for an enqueue, and locates existing jobs. Without shards, there is only one."""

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
from django_backwave.store.database.on_commit import aliases_running_callbacks
from django_backwave.store.database.open_transactions import caller_has_transaction
from django_backwave.store.database.sqlite_write_lock import take_sqlite_write_lock
from django_backwave.store.database.unresponsive import fail_if_unresponsive

#: The maximum number of job ids in one lookup query.
BATCH_SIZE = 500


class Located(str):
    """A job id string that also carries the alias of the job's database.

    Backend methods such as ``get_result()`` take only an id. The alias saves them from searching every shard.
    """

    __slots__ = ("database",)
    database: str


def id_with_database(job_id: str, database: str | None) -> str:
    """Attach a database alias to a job id. Without an alias, return the id unchanged."""
    if database is None:
        return job_id
    text = Located(job_id)
    text.database = database
    return text


def database_for_enqueue(task: object) -> str:
    """Return the database of a task's jobs. Raises InvalidShard or ForeignTransaction."""
    if (named := getattr(task, "database", None)) is not None:
        return shards.check_alias(named, "using(database=)")
    if (outbox := getattr(task, "outbox", None)) is None:
        return database_for_write()
    # Require an explicit target. The fallback below is the worker's shard in a handler but not in a view, so
    # the same code would send its jobs to different databases.
    if outbox in conf.shards():
        raise InvalidShard(f"The outbox {outbox!r} is a shard, so say where the job goes: add database=....")
    # Ignore any open transaction: it is on the outbox's database, and says nothing about the job's shard.
    return _fallback_database()


def database_for_write() -> str:
    """Return the shard of the caller's ``on_shard()`` block or transaction, or else the jobs' database."""
    if not conf.shards():
        return conf.block_or_worker_database() or conf.usual_database()
    return shard_from_context() or _fallback_database()


def database_for_lookup(what: str, otherwise: str | None = None) -> str:
    """Return the database in which to look up a schedule's name or a unique key.

    Names and keys can repeat across shards. So if neither the caller's context nor ``otherwise`` gives a
    shard, this raises InvalidShard instead of guessing.
    """
    if not conf.shards():
        return conf.jobs_database()
    chosen = shard_from_context() or (
        _fallback_database() if conf.worker_shard or conf.shard_from_routers() else otherwise
    )
    return chosen or _raise_shard_required(what)


def database_for_operation(using: str | None, what: str) -> str:
    """Return the database for an operation that is not given job ids, such as pausing a queue.

    With shards, raises InvalidShard unless the caller has named one. On SQLite this also takes the write lock
    in the caller's transaction, because the operation reads before it writes.
    """
    if using is None and conf.shards() and not conf.block_or_worker_database():
        _raise_shard_required(what)
    using = using or conf.jobs_database()
    take_sqlite_write_lock(using)
    return using


def _raise_shard_required(what: str) -> NoReturn:
    raise InvalidShard(
        f"{what} works in one shard, and none is named. Call it inside `with on_shard(alias):`, for one or "
        f"each of {', '.join(map(repr, conf.all_job_databases()))}."
    )


def _fallback_database() -> str:
    if not conf.block_or_worker_database() and (routed := conf.shard_from_routers()):
        return shards.check_alias(routed, "A router that sends jobs somewhere")
    return conf.jobs_database()


def shard_from_context() -> str | None:
    """Return the shard implied by ``on_shard()``, the open transaction, or a running ``on_commit`` hook."""
    if chosen := conf.block_database.get():
        return chosen
    aliases, known = conf.shards(), connections.all(initialized_only=True)
    in_transaction = [each.alias for each in known if caller_has_transaction(each) and each.alias in aliases]
    committed = next((alias for alias in aliases_running_callbacks() if alias in aliases), None)
    candidates = list(dict.fromkeys([*in_transaction, *filter(None, [committed])]))
    if len(candidates) < 2:
        return next(iter(candidates), None)
    if committed is None and (own := conf.worker_shard or conf.shard_from_routers()) in in_transaction:
        return own
    if conf.value("ALLOW_SEPARATE_TRANSACTION"):
        return committed
    first, second, *_ = candidates
    raise ForeignTransaction(
        f"The shards {first!r} and {second!r} both have a transaction or its callback under way, and a job "
        f"can belong to only one. Name it: using(database={first!r}), or with on_shard({first!r})."
    )


def refuse_cross_shard_instances(rows: Iterable[Model], using: str) -> None:
    """Raise InvalidShard if a model instance comes from another shard than the handler would save it to.

    The handler's ``save()`` would overwrite an unrelated row that has the same primary key.
    """
    # Imported here, because this module may be imported before Django has loaded the models.
    from django_backwave.store.database.aliases import database_identity

    # Check only instances that were loaded from the default database or one that holds jobs. An instance from
    # any other database may come from a read replica, and then saving it to the primary is correct.
    writable = {*conf.all_job_databases(), DEFAULT_DB_ALIAS} - {using}
    for row in rows:
        if (own := row._state.db) is None or own not in writable:
            continue
        with shards.in_database(using):
            saved_to = router.db_for_write(type(row), instance=row)
        if {own, saved_to} & set(conf.shards()) and database_identity(saved_to) != database_identity(own):
            raise InvalidShard(
                f"This {row._meta.label} is from the database {own!r}, but the job goes to {using!r}, where "
                f"save() would write it to {saved_to!r}. Pass its values, or enqueue in {own!r}."
            )


def databases_to_search() -> list[str]:
    """Return the databases in which a job may be, the likeliest first."""
    home = conf.jobs_database()
    return list(dict.fromkeys([home, *conf.all_job_databases()])) if conf.shards() else [home]


def databases_for_tests() -> list[str]:
    """Return the databases that test helpers work on: the one set by ``on_shard()``, or else all."""
    return [alias] if (alias := conf.block_database.get()) else databases_to_search()


def find_job_database(job_id: UUID, known_database: object = None) -> str | None:
    """Return the database that has a job, or will receive it from an outbox. None if it is not found.

    ``known_database`` is the ``database`` of the job's result or handle.
    """
    if not conf.shards():
        return conf.jobs_database()
    known = shards.alias_if_sharded(known_database) if isinstance(known_database, str) else None
    return known or next(iter(group_by_database([job_id])), None) or _find_outbox_destination(job_id)


def _find_outbox_destination(job_id: UUID) -> str | None:
    """Return the database to which an outbox will deliver this job, or None if no outbox has the job."""
    # Imported here, because this module may be imported before Django has loaded the models.
    from django_backwave.store.latches import find_shard

    return next(
        (
            shards.alias_if_sharded(target)
            for _, target in find_shard.locate_jobs([job_id], databases_to_search())
        ),
        None,
    )


def group_by_database(job_ids: Collection[UUID]) -> dict[str, list[UUID]]:
    """Group job ids by the database that has them. The search stops once all are found.

    If a job is not found and a shard is unreachable, that shard's error is raised: the job may be there.
    """
    found: dict[str, list[UUID]] = {}
    remaining, errors = list(dict.fromkeys(job_ids)), list[Exception]()
    for alias in databases_to_search():
        if not remaining:
            break
        try:
            present = _existing_job_ids(alias, remaining)
        except (DatabaseError, InterfaceError) as error:
            error.add_note(f"While looking for the job {remaining[0]} in the database {alias!r}.")
            # The error has broken the caller's transaction on this database, so don't hide it.
            if caller_has_transaction(connections[alias]):
                raise
            errors.append(error)
            continue
        if present:
            found[alias] = [each for each in remaining if each in present]
            remaining = [each for each in remaining if each not in present]
    if remaining and errors:
        raise errors[0]
    return found


def _existing_job_ids(alias: str, job_ids: list[UUID]) -> set[UUID]:
    from django_backwave.models import Job  # imported late: this module may load before the models

    # Exclude an outbox's delivery jobs: each has the same id as the job that it will enqueue.
    jobs = Job.objects.using(alias).exclude(name=DELIVER).values_list("pk", flat=True)
    with nullcontext() if caller_has_transaction(connections[alias]) else fail_if_unresponsive(alias):
        return {id for batch in batched(job_ids, BATCH_SIZE) for id in jobs.filter(pk__in=batch)}
