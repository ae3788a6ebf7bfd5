"""Remembers which keys an application's open transaction holds, so that we add no lock to it unasked.

A key that the application did not name would be out of the order that protects its own enqueues.
"""

from collections.abc import Collection, Iterable
from typing import Any
from uuid import UUID
from weakref import WeakKeyDictionary

from django.db import connections

from django_backwave.store.database.open_transactions import is_of_test
from django_backwave.store.database.transactions import committing

#: The most keys that are remembered. To forget one only makes its children wait for a sweep.
MOST = 100_000

#: For each connection its keys, and its list of commit hooks: Django makes a new one when locks are released.
_held: WeakKeyDictionary[Any, tuple[object, set[UUID]]] = WeakKeyDictionary()


def note(key_ids: Iterable[UUID], *, using: str) -> None:
    """Record keys that the open transaction has just locked."""
    if _is_applications(connections[using]):
        held = _of(connections[using])
        if len(held) > MOST:
            held.clear()
        held.update(key_ids)


def may_lock(key_ids: Collection[UUID], *, using: str) -> Collection[UUID]:
    """Return all of the keys in a transaction of our own, and otherwise those that it holds already."""
    connection = connections[using]
    return _of(connection).intersection(key_ids) if _is_applications(connection) else key_ids


def _of(connection: Any) -> set[UUID]:
    hooks, held = _held.get(connection, (None, set()))
    if hooks is not connection.run_on_commit:
        hooks, held = _held[connection] = connection.run_on_commit, set()
    return held


def _is_applications(connection: Any) -> bool:
    """Whether an application's code goes on in the open transaction, on a database with row locks."""
    blocks = (each for each in connection.atomic_blocks if not is_of_test(each))
    # The durable one of ours is that of an atomic job.
    theirs = any(each.durable or not isinstance(each, committing) for each in blocks)
    return bool(connection.features.has_select_for_update and (theirs or not connection.commit_on_exit))
