"""Both processes as they are written, with shorter times, and a gateway and a carrier that have troubles.

The manual's runs in a worker's thread, and the shop's in a runner.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

from django.conf import settings
from django.http import HttpResponse
from django.shortcuts import get_object_or_404
from shop import carrier, gateway
from shop import jobs as shop
from shop.models import Entry, Order

from django_backwave.features.steps.store import events
from tests.docs.code_blocks import DOCS, code_blocks
from tests.stress.chaos import journals

TO_ANSWER, TO_SHIP = timedelta(seconds=2), 0.5

#: A runner is killed in a hang. A thread comes back from it, or becomes overdue in a long one.
HANG, LONG_HANG = 3.0, 7.0

TROUBLES = {"none": 72, "refuses": 10, "loses the answer": 12, "hangs": 3, "is late": 2, "hangs long": 1}

#: For an order of this item each call to the carrier hangs, or loses its answer.
FAULTY_ITEMS = {"anvil": "hangs", "piano": "loses the answer"}


def troubled(call: Callable[..., Any], *args: Any, **values: Any) -> Any:
    """Make a call that may fail or hang, before its effect or after it."""
    what, order = call.__name__, values.get("order") or args[0]
    if settings.SABOTAGE and "key" in values:
        values["key"] = str(uuid4())
    trouble = _choose_fault(what, order)
    trouble = FAULTY_ITEMS.get(values.get("item", ""), trouble)
    if trouble != "none":
        journals.append(settings.TROUBLES_FILE, what=what, order=order, trouble=trouble)
    if trouble == "refuses":
        raise ConnectionRefusedError(what)
    threading.Event().wait(HANG if trouble == "is late" else 0.02)  # so that a kill often meets a call
    answer = call(*args, **values)
    threading.Event().wait({"hangs": HANG, "hangs long": LONG_HANG}.get(trouble, 0.02))
    if trouble in {"loses the answer", "hangs", "hangs long"}:
        raise TimeoutError(what)
    return answer


def _choose_fault(what: str, order: int) -> str:
    if settings.PEACE_FILE.exists():
        return "none"
    earlier = sum(
        (each["what"], each["order"]) == (what, order) for each in journals.read(settings.TROUBLES_FILE)
    )
    draw = random.Random(f"{settings.SEED}-{what}-{order}-{earlier}")
    return draw.choices(list(TROUBLES), weights=list(TROUBLES.values()))[0]


def _charge(order: Order, key: str) -> dict[str, int]:
    troubled(gateway.charge, key=key, order=order.pk, amount=order.amount, attempt=0)
    return {"order": order.pk, "amount": order.amount}


def _book(order: Order, parcel: str) -> None:
    Entry.objects.create(order=order, pieces=order.quantity)
    threading.Event().wait(0.02)


manual: dict[str, Any] = {
    "__name__": __name__,
    "HttpResponse": HttpResponse,
    "get_object_or_404": get_object_or_404,
    "Order": Order,
    "CardDeclined": gateway.CardDeclined,
    "book": _book,
    "gateway": SimpleNamespace(
        charge=_charge, refund=lambda charge, key: troubled(gateway.refund, key=key, attempt=0, **charge)
    ),
    "carrier": SimpleNamespace(
        ship=lambda order, key: troubled(carrier.ship, key=key, order=order.pk, item=order.item),
        recall=lambda order: troubled(carrier.recall, order.pk),
    ),
}
[order_example] = (block.code for block in code_blocks(DOCS / "steps.md") if "def fulfil" in block.code)
exec(order_example, manual)  # noqa: S102
fulfil = manual["fulfil"]

manual["timedelta"] = lambda days: TO_ANSWER
shop.APPROVAL_TIMEOUT = TO_ANSWER
for process in (fulfil, shop.fulfil_large_order):
    process.steps[process.steps.index("ship")].timeout = TO_SHIP

shop.gateway = SimpleNamespace(
    CardDeclined=gateway.CardDeclined,
    charge=partial(troubled, gateway.charge),
    refund=partial(troubled, gateway.refund),
)
shop.carrier = SimpleNamespace(ship=partial(troubled, carrier.ship), recall=partial(troubled, carrier.recall))

if settings.SABOTAGE:
    events.is_event_too_late = lambda *_, **__: False
    shop.carrier.recall = lambda order: None
    manual["book"] = lambda order, parcel: None
