"""A fake payment gateway. Like a real one, it charges once for each idempotency key.

Each call is logged as a line of JSON in ``settings.GATEWAY_FILE``. A repeated key gets the first call's
response, and is not charged again. The file is outside the database, so a rollback can't undo a charge.
"""

from __future__ import annotations

import os
from typing import Any

from django.conf import settings
from django.dispatch import Signal

from shop import call_log, file_lock

#: The largest amount that can be charged, in cents.
CARD_LIMIT = 300_000

#: Sent with ``order`` when money has moved, before the caller gets the response.
charged = Signal()


class CardDeclined(Exception):
    """Nothing was charged, and another try would be declined too."""


def charge(*, key: str, order: int, amount: int, attempt: int) -> str:
    """Charge an amount, once for each key, and return the number of the receipt."""
    if amount > CARD_LIMIT:
        raise CardDeclined(f"the card for order {order} pays {CARD_LIMIT // 100:,} € at most")
    with file_lock.open_locked(settings.GATEWAY_FILE) as file:
        before = call_log.read(file)
        earlier = next((call for call in before if call["key"] == key), None)
        receipt = earlier["receipt"] if earlier else f"R-{len(before) + 1:04d}"
        call = {
            "key": key,
            "order": order,
            "amount": amount,
            "receipt": receipt,
            "charged": earlier is None,
            "attempt": attempt,
            "pid": os.getpid(),
        }
        call_log.append(file, call)
    if earlier is None:
        charged.send(sender=None, order=order)
    return str(receipt)


def refund(*, key: str, order: int, amount: int, attempt: int) -> str:
    """Pay an amount back, once for each key, and return the number of the receipt."""
    return charge(key=key, order=order, amount=-amount, attempt=attempt)


def calls() -> list[dict[str, Any]]:
    """Return every call so far, in order; ``charged`` is false for a repeated key."""
    return call_log.calls(settings.GATEWAY_FILE)
