"""Makes the fake gateway hang between a charge and its response, in whichever process calls it."""

from __future__ import annotations

import json
import time
from pathlib import Path

from django.conf import settings

#: The longest time for which ``hold_responses`` delays a response.
MAX_HOLD_SECONDS = 120.0


def hold_responses(*orders: int) -> None:
    """Delay the response to the first call for each of these orders. The charge happens immediately.

    This is how double charges arise: the card is charged, but the caller doesn't know yet. Call it without
    arguments to release all waiting callers.
    """
    held = _held_file()
    new = held.with_suffix(".new")
    new.write_text(json.dumps(orders))
    new.replace(held)


def wait_while_held(order: int, **_: object) -> None:
    """Block until the order's response is released."""
    deadline = time.monotonic() + MAX_HOLD_SECONDS
    while time.monotonic() < deadline and order in _held_orders():
        time.sleep(0.05)


def _held_orders() -> list[int]:
    file = _held_file()
    return list(json.loads(file.read_text())) if file.exists() else []


def _held_file() -> Path:
    return Path(f"{settings.GATEWAY_FILE}.held")
