"""Chooses a job's shard by its instances too, and speaks up where it would run on another shard's rows.

``placement.py`` goes by where the caller is, which is all that a message or an operation has.
"""

from collections.abc import Collection, Sequence
from functools import lru_cache

from django.apps import apps
from django.db import connections, router
from django.db.models import Model

from django_backwave import conf, mistakes, shards
from django_backwave.client import placement
from django_backwave.client.arguments.reading import rows_in
from django_backwave.client.arguments.rows import has_the_rows_of
from django_backwave.client.arguments.tags import ROW, call_in
from django_backwave.client.jobs import BackWaveTask, adopt
from django_backwave.compat import AnyTask
from django_backwave.core.latches import in_another_shard
from django_backwave.core.work import NewJob
from django_backwave.exceptions import InvalidJob, InvalidShard
from django_backwave.store.database.open_transactions import caller_has_transaction


def for_job(task: AnyTask, job: NewJob) -> str:
    """Return the database of a job. Raises InvalidJob or ForeignTransaction."""
    if not conf.shards():
        return placement.for_enqueue(task)
    own = adopt(task)
    rows = rows_in(own, call_in(job.payload)) if has_rows(job) else []
    home = shard_of(rows)
    using = home if home and _may_go_to(home, own) else placement.for_enqueue(task)
    if own.after and using == conf.usual_database() and not _shards_of(rows):
        using = _follow_parents(own, using)
    for parent in own.after:
        if (there := _shard_of_parent(parent, using)) != using:
            raise InvalidJob(in_another_shard(job.name, parent.id, there, using))
    check_rows(own, rows, using)
    if not (own.database or own.after or _shards_of(rows)):
        check_chosen(job.name, using)
    return using


def has_rows(job: NewJob) -> bool:
    """Whether there may be an instance among a job's arguments."""
    return ROW in job.payload


def shard_of(rows: Sequence[Model]) -> str | None:
    """Return the shard of these instances, if they have one and the same."""
    found = _shards_of(rows)
    return found.pop() if len(found) == 1 else None


def check_rows(task: BackWaveTask, rows: Sequence[Model], using: str) -> None:
    """Refuse or warn if a job goes to another shard than its instances are from."""
    placement.refuse_foreign_rows(rows, using)
    if not task.database and (others := sorted(_shards_of(rows) - {using})):
        _object(
            "other_shards_row",
            task.job_name,
            f"{task.job_name} has an instance from the shard {others[0]!r}, but goes to {using!r}, where its "
            "queries find other rows under the same primary keys. Enqueue it in a transaction on "
            f"{others[0]!r}, or from another one with using(outbox=..., database={others[0]!r}). If it is "
            f"meant to run in {using!r}, write using(database={using!r}).",
        )


def check_chosen(name: str, using: str) -> None:
    """Refuse or warn if a job goes to the usual database only because the caller is in no shard."""
    if using != conf.usual_database() or conf.named_database() or conf.routed_shard() or placement.implied():
        return
    # A transaction there is no choice: a bare atomic() has it, whichever tenant the block is for.
    if _needs_choice(using):
        _object(
            "no_shard",
            name,
            f"Nothing has chosen a shard for {name}, so it goes to {using!r}, whichever tenant it is for. "
            "Pass it an instance, or name its shard: using(database=...), or `with on_shard(...):`. Name "
            f"{using!r} in the same way if that is meant.",
        )


def _follow_parents(task: BackWaveTask, usual: str) -> str:
    """Return the shard of a job's parents, unless something holds the job in the usual database.

    An instance may have sent a parent to its shard. In 0.3 both jobs went to the usual database, and ran.
    """
    there = next(filter(None, (_shard_of_parent(each, "") for each in task.after)), usual)
    if there == usual or not _may_go_to(there, task):
        return usual
    if _needs_choice(usual):
        _object(
            "parents_shard",
            task.job_name,
            f"Nothing has named a shard for {task.job_name}, so it follows its after= to {there!r}. Its "
            f"queries won't find the rows of {usual!r}. If that is meant, write using(database={there!r}).",
        )
    return there


def _needs_choice(usual: str) -> bool:
    """Whether a job without a shard may be meant for a tenant of the usual database, or for another."""
    routers = map(type, router.routers)
    return bool(conf.value("REQUIRE_SHARD")) or _has_tenants(usual, tuple(conf.shards()), *routers)


def _object(kind: str, name: str, text: str) -> None:
    if conf.value("REQUIRE_SHARD"):
        raise InvalidShard(f'BACKWAVE["REQUIRE_SHARD"] refuses this enqueue. {text}')
    mistakes.warn(kind, name, text)


def _may_go_to(home: str, task: BackWaveTask) -> bool:
    """Whether no name, parent or transaction holds a job elsewhere. A router or a worker's shard doesn't."""
    if task.database or conf.chosen.get() or any(_shard_of_parent(each, home) != home for each in task.after):
        return False
    busy = [each.alias for each in connections.all(initialized_only=True) if caller_has_transaction(each)]
    return bool(not busy or home in busy or task.outbox or conf.value("ALLOW_SEPARATE_TRANSACTION"))


def _shard_of_parent(parent: object, default: str) -> str:
    return getattr(parent, "database", None) or default


def _shards_of(rows: Sequence[Model]) -> set[str]:
    kinds = {(type(row), str(row._state.db)) for row in rows}
    return {home for model, alias in kinds if (home := _home(model, alias))}


def _home(model: type[Model], alias: str) -> str | None:
    """Return the shard of a row that was read from an alias. A model that all shards share has none."""
    known = conf.job_databases()
    if alias not in known:
        primaries = [each for each in known if has_the_rows_of(alias, each)]
        primaries = primaries or [each for each in known if _routed(model, each, "db_for_read") == alias]
        if len(primaries) != 1:
            return None
        [alias] = primaries
    others = [each for each in conf.shards() if each != alias]
    return None if others and all(_routed(model, each) == alias for each in others) else alias


@lru_cache(maxsize=8)  # it asks the routers about every model, so their classes are in its key
def _has_tenants(usual: str, aliases: Collection[str], *routers: type) -> bool:
    """Whether the handlers of the usual database find a table of a model that is sharded."""
    return any(
        any(_routed(model, each) == each for each in aliases if each != found)
        and router.allow_migrate_model(found, model)
        for model in apps.get_models()
        if model._meta.app_label != "django_backwave" and (found := _routed(model, usual))
    )


def _routed(model: type[Model], shard: str, question: str = "db_for_write") -> str | None:
    """Return where a query of a shard's handler goes."""
    with shards.in_database(shard):
        try:
            return str(getattr(router, question)(model))
        except Exception:  # a router may need a request, or an instance
            return None
