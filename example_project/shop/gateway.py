"""A fake payment gateway. Like a real one, it charges once for each idempotency key.

Each call is logged as a line of JSON in ``settings.GATEWAY_FILE``. A repeated key gets the first call's
response, and is not charged again. The file is outside the database, so a rollback can't undo a charge.
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import Any

from django.conf import settings

from shop import call_log, os_compat

#: The longest time for which ``hold_responses`` delays a response.
MAX_HOLD_SECONDS = 120.0

#: The largest amount that can be charged, in cents.
CARD_LIMIT = 300_000


class CardDeclined(Exception):
    """Nothing was charged, and another try would be declined too."""


def charge(*, key: str, order: int, amount: int, attempt: int) -> str:
    """Charge an amount, once for each key, and return the number of the receipt."""
    if amount > CARD_LIMIT:
        raise CardDeclined(f"the card for order {order} pays {CARD_LIMIT // 100:,} € at most")
    with os_compat.open_locked(settings.GATEWAY_FILE) as file:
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
        _wait_while_held(order)
    return str(receipt)


def refund(*, key: str, order: int, amount: int, attempt: int) -> str:
    """Pay an amount back, once for each key, and return the number of the receipt."""
    return charge(key=key, order=order, amount=-amount, attempt=attempt)


def calls() -> list[dict[str, Any]]:
    """Return every call so far, in order; ``charged`` is false for a repeated key."""
    return call_log.calls(settings.GATEWAY_FILE)


def hold_responses(*orders: int) -> None:
    """Delay the response to the first call for each of these orders. The charge happens immediately.

    This is how double charges arise: the card is charged, but the caller doesn't know yet. Call it without
    arguments to release all waiting callers.
    """
    held = _held_file()
    new = held.with_suffix(".new")
    new.write_text(json.dumps(orders))
    new.replace(held)


def _wait_while_held(order: int) -> None:
    deadline = time.monotonic() + MAX_HOLD_SECONDS
    while time.monotonic() < deadline and order in _held_orders():
        time.sleep(0.05)


def _held_orders() -> list[int]:
    file = _held_file()
    return list(json.loads(file.read_text())) if file.exists() else []


def _held_file() -> Path:
    return Path(f"{settings.GATEWAY_FILE}.held")
