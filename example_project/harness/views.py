"""The views behind the buttons that make trouble on the shop's page."""

from __future__ import annotations

from datetime import timedelta

from django.contrib import messages
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404
from django.utils import timezone
from django.views.decorators.http import require_POST
from shop.jobs import pack_parcel, send_receipt, write_invoice
from shop.models import Order
from shop.views import PRICES, redirect_to_order

from django_backwave.amqp import publish
from harness import hanging_gateway
from harness.jobs import QUEUE_WITHOUT_WORKER

#: More orders than the gateway's concurrency limit allows at once.
RUSH_ORDER_COUNT = 8


@require_POST
def simulate_declined_card(request: HttpRequest) -> HttpResponse:
    """Place an order whose payment is given up, so that its parcel is held until an operator decides."""
    with transaction.atomic():
        order = _create_sample_order()
        paid = send_receipt.enqueue(order.pk, declined=True)
        order.receipt_job, order.parcel_job = paid.id, pack_parcel.using(after=paid).enqueue(order.pk).id
        order.save()
    messages.warning(request, f"The card for order {order.pk} will be declined. See the admin's overview.")
    return redirect_to_order(order)


@require_POST
def simulate_unserved_queue(request: HttpRequest) -> HttpResponse:
    """Place an order whose payment goes to a queue that no worker serves."""
    with transaction.atomic():
        order = _create_sample_order()
        order.receipt_job = send_receipt.using(queue_name=QUEUE_WITHOUT_WORKER).enqueue(order.pk).id
        order.save()
    messages.warning(
        request, f"No worker will take the payment of order {order.pk}. See the admin's overview."
    )
    return redirect_to_order(order)


@require_POST
def simulate_hanging_gateway(request: HttpRequest) -> HttpResponse:
    """Place many orders while the gateway hangs, so that some wait behind its limit."""
    with transaction.atomic():
        placed = [_create_sample_order() for _ in range(RUSH_ORDER_COUNT)]
        hanging_gateway.hold_responses(*(order.pk for order in placed))
        for order in placed:
            order.receipt_job = send_receipt.enqueue(order.pk).id
            order.save()
    messages.warning(
        request, f"The gateway hangs for {RUSH_ORDER_COUNT} orders. See the admin's overview in a minute."
    )
    return redirect_to_order(placed[-1])


@require_POST
def simulate_hanging_invoice(request: HttpRequest) -> HttpResponse:
    """Place an order whose invoice hangs, so that the worker has to kill the process that writes it."""
    with transaction.atomic():
        order = _create_sample_order()
        order.receipt_job = send_receipt.enqueue(order.pk).id
        order.save()
        write_invoice.enqueue(order, timezone.localdate() + timedelta(days=14), hangs=True)
    messages.warning(request, f"The invoice for order {order.pk} will hang once. See the admin's jobs.")
    return redirect_to_order(order)


@require_POST
def simulate_duplicate_transfer(request: HttpRequest, order_id: int) -> HttpResponse:
    """Simulate a bank that reports the same transfer twice."""
    order = get_object_or_404(Order, pk=order_id)
    for _ in range(2):
        publish("", "shop.payments", {"transfer": f"T-{order.pk}", "order": order.pk, "cents": order.amount})
    messages.success(request, f"The bank has reported the transfer for order {order.pk} twice.")
    return redirect_to_order(order)


def _create_sample_order() -> Order:
    return Order.objects.create(email="ada@example.com", item="book", amount=PRICES["book"])
