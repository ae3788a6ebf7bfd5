"""Tracks which job keys the application's open transaction has locked, so that the store locks no more.

Enqueues avoid deadlocks by locking keys in a fixed order. If the store locked an extra key in that
transaction, such as the key of a parent job, it would break that order.
"""

from collections.abc import Collection, Iterable
from typing import Any
from uuid import UUID
from weakref import WeakKeyDictionary

from django.db import connections

from django_backwave.store.database.on_commit import transaction_token
from django_backwave.store.database.open_transactions import is_testcase_block
from django_backwave.store.database.transactions import atomic_write

#: The maximum number of locked keys remembered per transaction. Beyond it, all are forgotten. That is safe:
#: at worst, a child of a job with a forgotten key is freed a little later, by a sweep.
MAX_TRACKED_KEYS = 100_000

#: For each connection: its transaction's token, and the keys that this transaction has locked. A different
#: token shows that the locks are gone.
_keys_by_connection: WeakKeyDictionary[Any, tuple[object, set[UUID]]] = WeakKeyDictionary()


def record_locked_keys(key_ids: Iterable[UUID], *, using: str) -> None:
    """Record keys that the open transaction has just locked."""
    if _in_application_transaction(connections[using]):
        held = _keys_held_by(connections[using])
        if len(held) > MAX_TRACKED_KEYS:
            held.clear()
        held.update(key_ids)


def keys_safe_to_lock(key_ids: Collection[UUID], *, using: str) -> Collection[UUID]:
    """Return those of the keys that can be locked without risking a deadlock.

    In the application's transaction, these are only the keys that it has already locked. In a transaction of
    the store itself, all keys are returned.
    """
    connection = connections[using]
    return (
        _keys_held_by(connection).intersection(key_ids)
        if _in_application_transaction(connection)
        else key_ids
    )


def _keys_held_by(connection: Any) -> set[UUID]:
    token = transaction_token(connection)
    recorded_token, held = _keys_by_connection.get(connection, (None, set()))
    if recorded_token is not token:
        held = set()
        _keys_by_connection[connection] = token, held
    return held


def _in_application_transaction(connection: Any) -> bool:
    """Whether application code, not the store, controls the open transaction. False without row locks."""
    blocks = (each for each in connection.atomic_blocks if not is_testcase_block(each))
    # A durable ``atomic_write`` block belongs to an atomic job, so a handler runs inside it.
    in_app_block = any(each.durable or not isinstance(each, atomic_write) for each in blocks)
    return bool(connection.features.has_select_for_update and (in_app_block or not connection.commit_on_exit))
