"""A fake shipping carrier. It ships once for each idempotency key, and logs each call."""

from __future__ import annotations

import time
from typing import Any

from django.conf import settings

from shop import call_log, file_lock

#: The carrier accepts an order for this item, and then hangs before it responds.
HANGING_ITEM, HANG_SECONDS = "chair", 60.0


class Recalled(Exception):
    """The order has been recalled."""


def ship(*, key: str, order: int, item: str) -> str:
    """Ship an order, once for each key, and return the number of the parcel."""
    with file_lock.open_locked(settings.CARRIER_FILE) as file:
        before = call_log.read(file)
        if {"order": order, "recalled": True} in before:
            raise Recalled(f"order {order} has been recalled")
        earlier = next((call["parcel"] for call in before if call.get("key") == key), None)
        parcel = earlier or f"P-{len(before) + 1:04d}"
        call_log.append(file, {"order": order, "key": key, "parcel": parcel, "shipped": earlier is None})
    if item == HANGING_ITEM:
        time.sleep(HANG_SECONDS)
    return str(parcel)


def recall(order: int) -> None:
    """Recall an order's parcel, if any, and reject later calls to ship it."""
    with file_lock.open_locked(settings.CARRIER_FILE) as file:
        call_log.append(file, {"order": order, "recalled": True})


def calls() -> list[dict[str, Any]]:
    """Return every call so far, in order; ``shipped`` is false for a repeated key."""
    return call_log.calls(settings.CARRIER_FILE)
