"""Customers: each orders, and answers early, in the wait, at its very end, twice at once, or never."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any
from unittest.mock import Mock

from django.contrib import messages
from django.db import Error, connection, transaction
from django.test import RequestFactory
from shop import gateway, views
from shop.jobs import fulfil_large_order
from shop.models import Order

from django_backwave import Backoff, send_event
from tests.stress.chaos.orders.jobs import FAULTY_ITEMS, TO_ANSWER, fulfil, manual
from tests.stress.chaos.orders.oracles import Answer

PROCESSES = {"manual": fulfil, "shop": fulfil_large_order}

#: So many customers are about at once. The next comes when one has answered, so a slow machine gets fewer.
CROWD = 16


class Customers:
    """``answers`` has what the senders were told, for each order."""

    def __init__(self, seed: int) -> None:
        self.answers: dict[int, list[Answer]] = {}
        self._seed = seed
        self._over = threading.Event()

    @contextmanager
    def coming(self, orders: int) -> Iterator[Callable[[], bool]]:
        """Let so many customers come, and give a function that says whether all have been there."""
        with ThreadPoolExecutor(CROWD) as pool:
            visits = [pool.submit(self._visit, number) for number in range(orders)]
            try:
                yield lambda: all(visit.done() for visit in visits)
            finally:
                self._over.set()
        for visit in visits:
            visit.result()

    def _visit(self, number: int) -> None:
        draw = random.Random(f"customer-{self._seed}-{number}")
        if self._over.wait(draw.random()):
            return
        with _suppress_database_errors():
            process = draw.choice(list(PROCESSES))
            order, result = _place_order(process, draw)
            when = draw.choices(["early", "in time", "at the end", "never"], weights=[2, 2, 5, 1])[0]
            events = draw.choices(["approved", "withdrawn"], weights=[3, 1], k=draw.randint(1, 2))
            if when == "never" or (when != "early" and not self._wait(result, when, draw)):
                return
            with ThreadPoolExecutor() as both:
                sent = [
                    both.submit(_send_and_record_answer, process, order, result, e, draw.random())
                    for e in events
                ]
            self.answers[order.pk] = [each.result() for each in sent]

    def _wait(self, result: Any, when: str, draw: random.Random) -> bool:
        """Wait for the moment to answer; return False if the job doesn't come to its wait."""
        after_end = draw.uniform(-TO_ANSWER.total_seconds(), 0) if when == "in time" else draw.gauss(0.1, 0.3)
        while not (until := next((step.until for step in result.steps() if step.until), None)):
            result.refresh()
            if result.is_finished or self._over.wait(0.25):
                return False
        threading.Event().wait(until.timestamp() + after_end - time.time())
        return True


@contextmanager
def _suppress_database_errors() -> Iterator[None]:
    """Give up at a fault of the database, as a request does."""
    try:
        yield
    except Error:
        threading.Event().wait(1)  # or an outage would use up all customers
    finally:
        connection.close()


def _place_order(process: str, draw: random.Random) -> tuple[Order, Any]:
    item = draw.choices(["lamp", *FAULTY_ITEMS], weights=[16, 1, 2])[0]
    amount = gateway.CARD_LIMIT + 1 if draw.random() < 0.05 else 3900
    with transaction.atomic():
        order = Order.objects.create(email=f"{process}@example.com", item=item, amount=amount)
        result = PROCESSES[process].using(backoff=Backoff(base=0.1, cap=0.5)).enqueue(order)
        Order.objects.filter(pk=order.pk).update(process_job=result.id)
    return order, result


def _send_and_record_answer(process: str, order: Order, result: Any, event: str, chance: float) -> Answer:
    """Send an answer. Some senders commit a while later, maybe after the deadline, and some roll back."""
    with _suppress_database_errors():
        is_open = any(step.state == "waiting" for step in result.steps())
        if chance < 0.5:
            return Answer(event, told=_send_order_event(process, order, event), wait_was_open=is_open)
        with transaction.atomic():
            told = _send_order_event(process, order, event)
            threading.Event().wait(chance - 0.5)
            transaction.set_rollback(chance > 0.95)
        return Answer(event, told=told and chance <= 0.95, wait_was_open=is_open)
    return Answer(event, told=None, wait_was_open=False)


def _send_order_event(process: str, order: Order, event: str) -> bool:
    request = RequestFactory().post("/")
    request.user, request._messages = "ana", Mock()
    if process == "shop":
        views.approve_or_withdraw(request, order.pk, event)
        return request._messages.add.call_args.args[0] == messages.SUCCESS
    if event == "approved":
        return manual["approve"](request, order.pk).status_code == 202
    return send_event(fulfil, event, for_call={"order": order}, unless_late=True)
