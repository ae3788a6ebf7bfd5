"""Tracks the current shard. ``client/placement.py`` chooses the shard of an enqueue, and locates jobs."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NoReturn

from django_backwave import conf
from django_backwave.core.frozen_errors import frozen_safe_contextmanager
from django_backwave.exceptions import InvalidShard


def current_shard() -> str | None:
    """Return the shard of the innermost ``on_shard`` block, else that of this worker, else None.

    Call it from a database router, so that a handler's queries go to the job's shard.

    Example:
        >>> class ShardRouter:
        ...     def db_for_write(self, model, **hints):
        ...         return current_shard() or "default"
        >>> ShardRouter().db_for_write(None)
        'default'
    """
    alias = conf.block_or_worker_database()
    return alias if alias is not None and alias in conf.shards() else None


def on_shard(alias: str) -> AbstractContextManager[None]:
    """Choose the shard for enqueues, names and keys within a block, also in a coroutine.

    Lookups by job id still search all shards. Raises InvalidShard for an alias that can't hold jobs.

    Args:
        alias: An alias in ``BACKWAVE["SHARDS"]``, or that of the database for jobs without a shard.

    Example:
        >>> with on_shard("default"):
        ...     send_receipt.enqueue(7).state.label
        'ready'
    """
    return _NonDecoratorContext(in_database(check_alias(alias, "on_shard()")))


class _NonDecoratorContext(AbstractContextManager[None]):
    """Wraps a context manager, and raises TypeError if it is used as a decorator.

    As the decorator of an async function, the context would exit before the function's body had started.
    """

    def __init__(self, block: AbstractContextManager[None]) -> None:
        self._block = block

    def __enter__(self) -> None:
        self._block.__enter__()

    def __exit__(self, *exc_info: Any) -> None:
        self._block.__exit__(*exc_info)

    def __call__(self, function: object) -> NoReturn:
        raise TypeError("on_shard() is no decorator. Write `with on_shard(...):` inside the function.")


def check_alias(alias: object, what: str) -> str:
    """Return the alias if it names a database that can hold jobs. Otherwise raise InvalidShard."""
    if isinstance(alias, str) and (alias in conf.shards() or alias == conf.usual_database()):
        return alias
    raise InvalidShard(
        f"{what} takes one of {', '.join(map(repr, conf.all_job_databases()))}, got {alias!r:.100}. "
        'A shard must be listed in BACKWAVE["SHARDS"].'
    )


@frozen_safe_contextmanager
def in_database(alias: str | None) -> Iterator[None]:
    """Use an alias as the jobs' database within a block, without validating it. None changes nothing."""
    token = conf.block_database.set(alias or conf.block_database.get())
    try:
        yield
    finally:
        conf.block_database.reset(token)


@contextmanager
def serving_shard(alias: str | None) -> Iterator[None]:
    """Set the shard that this worker serves, for all threads, within a block. None changes nothing."""
    before, conf.worker_shard = conf.worker_shard, alias or conf.worker_shard
    try:
        yield
    finally:
        conf.worker_shard = before


def alias_if_sharded(alias: str | None) -> str | None:
    """Return the alias if the project has shards and this database can hold jobs; otherwise None."""
    shards = conf.shards()
    return alias if shards and alias and (alias in shards or alias == conf.usual_database()) else None
