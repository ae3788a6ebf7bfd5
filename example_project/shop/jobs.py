"""The shop's jobs. Workers find this module by its name."""

from __future__ import annotations

import logging
import os
import re
import time
from datetime import date, timedelta
from typing import Any

from django.db import transaction
from django.db.models import Count, F, Sum

from django_backwave import (
    Backoff,
    GiveUp,
    JobContext,
    JobResult,
    Limit,
    Snooze,
    Step,
    StepFailed,
    job,
    schedule,
)
from shop import carrier, gateway
from shop.models import Entry, Order, Stock

logger = logging.getLogger(__name__)


@job(
    queue_name="receipts",
    limit=Limit("gateway", at_once=5),  # over all workers (G15)
    max_attempts=5,
    backoff=Backoff(base=2, cap=300),
    give_up_on=gateway.CardDeclined,
    takes_context=True,
)
def send_receipt(context: JobContext, order_id: int, declined: bool = False) -> dict[str, str]:
    """Charge an order's amount and keep the receipt.

    It may run twice: a worker may die, or lose its lease, after the gateway was called. So the call
    carries a key that is the same in every attempt, and the gateway charges once for each key. The
    write to the order may be repeated as it is: it is the same value each time.

    With ``declined`` the first attempt gives up, and leaves a dead letter that succeeds when it is requeued.
    """
    order = Order.objects.filter(pk=order_id).first()
    if order is None:
        raise GiveUp(f"order {order_id} has been deleted")
    logger.info("Charging %s for order %s", order.price, order_id)
    if declined and context.attempt == 1:
        logger.warning("The gateway has answered: insufficient funds")
        raise GiveUp(f"the card for order {order_id} was declined")
    receipt = gateway.charge(
        key=context.idempotency_key("charge"),
        order=order.pk,
        amount=order.amount,
        attempt=context.attempt,
    )
    Order.objects.filter(pk=order.pk).update(receipt=receipt)
    return {"receipt": receipt}


@job(queue_name="reports", key="sales:{day}", unique_for="unless_failed")
def add_up_sales(day: str) -> dict[str, int]:
    """Total the orders of the day before ``day``."""
    orders = Order.objects.filter(created_at__date=date.fromisoformat(day) - timedelta(days=1))
    return orders.aggregate(orders=Count("pk"), cents=Sum("amount", default=0))


# One report for each day, even after a week without workers (G13).
nightly = schedule(add_up_sales, "0 3 * * *", occurrence="day:%Y-%m-%d", catch_up=7)


@job(queue_name="reports", takes_context=True, steps=["items"])
def find_bestseller(context: JobContext) -> str | None:
    """Count each item's sales in a job of its own, and wait for those jobs without holding a slot (G19)."""

    def enqueue_counts() -> list[JobResult]:
        return [count_pieces_sold.enqueue(stock.item) for stock in Stock.objects.order_by("item")]

    sold = {part.args[0]: part.output for part in context.wait_for("items", enqueue_counts)}
    return max(sold, key=lambda item: sold[item], default=None)


@job(queue_name="reports")
def count_pieces_sold(item: str) -> int:
    """Return how many pieces of an item have been ordered."""
    return int(Order.objects.filter(item=item).aggregate(pieces=Sum("quantity", default=0))["pieces"])


@job(queue_name="stock", key="restock:{day}", takes_context=True, steps=["restock"])
def restock(context: JobContext, day: date, pieces: int = 100) -> int:
    """Add a day's delivery to the stock of every item, and return the number of items.

    The loop's position commits with its rows, so each item gets its pieces exactly once, however many items
    there are and wherever a worker dies (G21).
    """

    def add_pieces(stock: Stock) -> None:
        Stock.objects.filter(pk=stock.pk).update(pieces=F("pieces") + pieces)

    return context.each("restock", Stock.objects.all(), add_pieces, atomic=True)


# Packing a parcel takes this many steps of 0.1 seconds.
PACKING_STEPS = int(os.environ.get("SHOP_STEPS", "300"))


@job(queue_name="parcels", takes_context=True)
def pack_parcel(context: JobContext, order_id: int, steps: int = PACKING_STEPS) -> dict[str, int]:
    """Pack an order slowly. Before each step, check for a stop request and report the progress.

    ``raise_if_stopped`` ends the handler when somebody has cancelled the job, when the lease is
    lost, and when the worker shuts down.
    """
    for step in range(steps):
        context.raise_if_stopped()
        context.progress(step, steps, "packing")
        if step % 10 == 0:
            logger.info("Packed %s of %s items", step, steps)
        time.sleep(0.1)
    return {"order": order_id, "steps": steps}


@job(queue_name="parcels", takes_context=True)
def tell_customer(context: JobContext, order: Order) -> str:
    """Notify the customer. This runs after the payment and packing jobs, and reads their outputs (G14)."""
    *payments, _packed = context.parents(as_given=True)
    if not payments:  # the order had its receipt before the packing was enqueued
        return f"Order {order.pk} is on its way. Your receipt is {order.receipt}."
    [paid] = payments
    if paid.output is None:  # an operator has taken the payment by hand, so its job has returned nothing
        return f"Order {order.pk} is on its way."
    return f"Order {order.pk} is on its way. Your receipt is {paid.output['receipt']}."


@job(
    queue_name="reports",
    key="invoice:{order.pk}",
    unique_for="unless_failed",
    process=True,
    timeout=3,
    max_memory=500,
    takes_context=True,
)
def write_invoice(context: JobContext, order: Order, due: date, hangs: bool = False) -> str:
    """Write an invoice in a child process, which the worker kills if it ignores its timeout.

    ``order`` is read again for each attempt, and ``due`` arrives as a date. With ``hangs`` the first attempt
    gets stuck in a regular expression, where no thread could be stopped.
    """
    if hangs and context.attempt == 1:
        re.fullmatch(r"(\w+\s?)+", "a" * 100 + "!")
    return f"Please pay {order.price} by {due:%d %B %Y}."


#: How long a large order waits for approval. It is short, so that a visitor can see the refund.
APPROVAL_TIMEOUT = timedelta(minutes=1)

SHIP_STEP = Step("ship", timeout=3, max_attempts=3)


@job(
    queue_name="orders",
    key="order:{order}",
    process=True,  # so that a call to the carrier that hangs can be killed
    backoff=Backoff(base=1, cap=60),
    give_up_on=gateway.CardDeclined,
    takes_context=True,
    steps=["charge", "book", "approved", "withdrawn", SHIP_STEP, "recall", "unbook", "refund"],
)
def fulfil_large_order(context: JobContext, order: Order) -> str:
    """Charge and book an order. Ship it if somebody approves it in time, or else undo both (G19).

    After the wait, the handler runs again from the top and ``order`` is reloaded. So every side effect is in
    a step, and the undo steps use the values that the original steps returned.
    """
    key = context.idempotency_key  # a plain step may run twice; each has a key of its own

    def refund(cents: int) -> str:
        return gateway.refund(key=key(), order=order.pk, amount=cents, attempt=context.attempt)

    try:
        paid = context.step("charge", lambda: _charge(order, key(), context.attempt))
    except StepFailed as failure:
        if failure.caused_by(gateway.CardDeclined):
            return "The card was declined."
        raise  # the money may be gone, so an operator has to requeue it

    booked = 0  # an atomic step that has failed leaves nothing to undo
    try:
        booked = context.step("book", lambda: _book_stock(order, order.quantity), atomic=True)
        answer, _ = context.receive_any("approved", "withdrawn", timeout=APPROVAL_TIMEOUT)
        if answer == "approved":
            parcel = context.step("ship", lambda: carrier.ship(key=key(), order=order.pk, item=order.item))
            return f"Shipped as parcel {parcel}, with receipt {paid['receipt']}."
    except StepFailed as failure:
        if failure.step == "ship":  # a carrier that has not answered may have taken the parcel
            context.step("recall", carrier.recall, order.pk)
    if booked:
        context.step("unbook", _book_stock, order, -booked, atomic=True)
    return f"Refunded, with receipt {context.step('refund', refund, paid['cents'])}."


def _charge(order: Order, key: str, attempt: int) -> dict[str, Any]:
    receipt = gateway.charge(key=key, order=order.pk, amount=order.amount, attempt=attempt)
    return {"receipt": receipt, "cents": order.amount}


def _book_stock(order: Order, pieces: int) -> int:
    Stock.objects.filter(item=order.item).update(pieces=F("pieces") - pieces)
    Entry.objects.create(order=order, pieces=pieces)
    return pieces


@job(queue_name="stock", atomic=True, max_attempts=100, backoff=Backoff(base=1, cap=1))
def take_once(order_id: int) -> None:
    """Reduce the stock for an order and add a ledger entry, exactly once (G7).

    Both writes commit in one transaction with the job's success. A failed attempt leaves nothing behind, even
    if the worker crashes, so the handler doesn't have to be idempotent.
    """
    order = Order.objects.get(pk=order_id)
    _book_stock(order, order.quantity)


@job(queue_name="prices")
def import_prices(day: date, suppliers: int = 24) -> None:
    """Start a workflow: read each supplier's prices, then publish them, and then tell the buyers (G14)."""
    with transaction.atomic():
        lists = [read_price_list.enqueue(f"supplier-{number + 1}", day) for number in range(suppliers)]
        published = publish_prices.using(after=lists).enqueue(day)
        for region in ("north", "east", "south", "west"):
            tell_buyers.using(after=published).enqueue(region)


@job(queue_name="prices", max_attempts=2, backoff=Backoff(base=1, cap=1), takes_context=True)
def read_price_list(context: JobContext, supplier: str, day: date) -> int:
    """Read one list. Two suppliers write a decimal comma, until somebody requeues their jobs."""
    logger.info("Reading the prices of %s for %s", supplier, day)
    if supplier == "supplier-3" and context.attempt == 1:
        raise Snooze(timedelta(minutes=10))  # its list isn't there yet
    price = "12,50" if supplier in ("supplier-7", "supplier-19") and context.attempt <= 2 else "12.50"
    logger.warning("Row 17 has no price, and is skipped")
    return round(float(price) * 100)


@job(queue_name="prices")
def publish_prices(day: date) -> None:
    """Simulate a step that needs all price lists."""
    logger.info("The prices of %s are published", day)


@job(queue_name="prices")
def tell_buyers(region: str) -> None:
    """Simulate the last step of the workflow."""
    logger.info("The buyers of the %s are notified", region)
