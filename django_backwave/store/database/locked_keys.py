"""Tracks which keys the application's open transaction has locked, so that we never lock others in it.

Enqueues avoid deadlocks by locking keys in a fixed order. An extra key, which the application did not
enqueue, would break that order.
"""

from collections.abc import Collection, Iterable
from typing import Any
from uuid import UUID
from weakref import WeakKeyDictionary

from django.db import connections

from django_backwave.store.database.open_transactions import is_testcase_block
from django_backwave.store.database.transactions import atomic_write

#: If the limit is exceeded, the tracked keys are forgotten. That only makes their children wait for a sweep.
MAX_TRACKED_KEYS = 100_000

#: Each connection's list of commit hooks, and its locked keys. Django replaces that list whenever locks are
#: released, so a different list means that the keys are out of date.
_keys_by_connection: WeakKeyDictionary[Any, tuple[object, set[UUID]]] = WeakKeyDictionary()


def record_locked(key_ids: Iterable[UUID], *, using: str) -> None:
    """Record keys that the open transaction has just locked."""
    if _in_application_transaction(connections[using]):
        held = _keys_held_by(connections[using])
        if len(held) > MAX_TRACKED_KEYS:
            held.clear()
        held.update(key_ids)


def filter_lockable(key_ids: Collection[UUID], *, using: str) -> Collection[UUID]:
    """Return the keys that may be locked: all in our own transaction, only held ones in the application's."""
    connection = connections[using]
    return (
        _keys_held_by(connection).intersection(key_ids)
        if _in_application_transaction(connection)
        else key_ids
    )


def _keys_held_by(connection: Any) -> set[UUID]:
    hooks, held = _keys_by_connection.get(connection, (None, set()))
    if hooks is not connection.run_on_commit:
        hooks, held = _keys_by_connection[connection] = connection.run_on_commit, set()
    return held


def _in_application_transaction(connection: Any) -> bool:
    """Whether application code continues in the open transaction, on a database with row locks."""
    blocks = (each for each in connection.atomic_blocks if not is_testcase_block(each))
    # A durable ``atomic_write`` block belongs to an atomic job, so a handler runs inside it.
    in_app_block = any(each.durable or not isinstance(each, atomic_write) for each in blocks)
    return bool(connection.features.has_select_for_update and (in_app_block or not connection.commit_on_exit))
