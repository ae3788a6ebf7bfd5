"""Refuses an operation that the caller's rollback would undo in only some shards, or in none."""

from collections.abc import Iterable

from django_backwave.exceptions import ForeignTransaction
from django_backwave.store.enqueue.enqueue import refuse_foreign_transaction


def refuse_foreign_transactions(aliases: Iterable[str]) -> None:
    """Raise ForeignTransaction if a write to one of these databases would survive the caller's rollback.

    The check is the same as for an enqueue.
    """
    for alias in aliases:
        try:
            refuse_foreign_transaction(alias)
        except ForeignTransaction:
            raise ForeignTransaction(
                f"A transaction is open on another database than {alias!r}, so the change there would be "
                "committed even if yours rolls back. Nothing was changed. Call this after the transaction, "
                f"or open transaction.atomic(using={alias!r}) as well."
            ) from None
