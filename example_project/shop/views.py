"""The shop's pages. ``place_order`` is the one to read: an order and its jobs, in one transaction."""

from __future__ import annotations

from datetime import datetime
from typing import Any
from uuid import uuid4

from django import forms
from django.conf import settings
from django.contrib import messages
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.tasks.exceptions import TaskResultDoesNotExist
from django.urls import reverse
from django.utils import timezone
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_POST, require_safe

from django_backwave import JobState, send_event
from django_backwave.amqp import publish
from django_backwave.models import Job
from shop.jobs import fulfil_large_order, pack_parcel, send_receipt, tell_customer
from shop.models import Order
from shop.order_display import JobDisplay, OrderCard, StepDisplay, reason_not_to_pack_again

PRICES = {"book": 1250, "lamp": 3900, "chair": 8900}  # in cents

#: How many orders the page lists.
ORDERS_SHOWN = 20


class OutOfStock(Exception):
    """The ordered item is sold out."""


class OrderForm(forms.ModelForm):  # type: ignore[type-arg]
    item = forms.ChoiceField(
        choices=[(item, f"{item}, {cents / 100:.2f} €") for item, cents in PRICES.items()]
    )
    quantity = forms.IntegerField(min_value=1, max_value=99)
    # Each page gets a new token. Without ``autocomplete``, Firefox would restore the old one at a reload.
    token = forms.UUIDField(initial=uuid4, widget=forms.HiddenInput(attrs={"autocomplete": "off"}))

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, label_suffix="", **options)

    class Meta:
        model = Order
        fields = ("email", "item", "quantity")
        widgets = {"email": forms.EmailInput(attrs={"autocomplete": "email"})}

    def save_once(self) -> tuple[Order, bool]:
        """Return this form's order, and whether it is new. A double click sends the same form twice."""
        values = {name: self.cleaned_data[name] for name in self.Meta.fields}
        values["amount"] = PRICES[values["item"]] * values["quantity"]
        return Order.objects.get_or_create(form_token=self.cleaned_data["token"], defaults=values)


@never_cache
@require_safe
def order_list(request: HttpRequest) -> HttpResponse:
    """Show the order form, and the newest orders with the states of their jobs."""
    return _render_orders_page(request, _new_form())


@never_cache
@require_safe
def newest_orders(request: HttpRequest) -> HttpResponse:
    """Render only the order list, which the page polls while a job is unfinished."""
    return render(request, "shop/newest_orders.html", _order_list_context())


@never_cache
@require_safe
def track_order(request: HttpRequest, order_id: int) -> HttpResponse:
    """Show the customer's view of an order, with the live progress of its jobs."""
    order = get_object_or_404(Order, pk=order_id)
    # A large order's job also succeeds if the card is declined or refunded. Its output says how it ended.
    process = Job.objects.filter(pk=order.process_job, state=JobState.SUCCEEDED).first()
    return render(request, "shop/track.html", {"order": order, "outcome": process and process.output})


@require_POST
def place_order(request: HttpRequest) -> HttpResponse:
    """Save an order and enqueue its jobs in one transaction.

    With ``pack`` in the form the parcel is packed after the payment, and the customer is told after
    both. With ``fail`` something goes wrong after everything was written.
    """
    form = OrderForm(request.POST)
    if not form.is_valid():
        return _render_orders_page(request, form, status=400)
    try:
        with transaction.atomic():
            order, is_new = form.save_once()
            if not is_new:
                return _redirect_to_earlier_order(request, order)
            paid = send_receipt.enqueue(order.pk)
            order.receipt_job = paid.id
            if "pack" in request.POST:
                _enqueue_packing(order, [paid.id])
            order.save(update_fields=["receipt_job", "parcel_job"])
            if _has_broker():
                publish("", "shop.warehouse", {"order": order.pk, "quantity": order.quantity})
            if "fail" in request.POST:
                raise OutOfStock(f"The last {order.item} has just been sold.")
    except OutOfStock as error:
        return _render_orders_page(request, form, failure=_rollback_context(order, error), status=409)
    messages.success(request, f"Order {order.pk} was placed.")
    return redirect_to_order(order)


@require_POST
def place_large_order(request: HttpRequest) -> HttpResponse:
    """Save an order, and enqueue the job that waits for its approval."""
    form = OrderForm(request.POST)
    if not form.is_valid():
        return _render_orders_page(request, form, status=400)
    with transaction.atomic():
        order, is_new = form.save_once()
        if not is_new:
            return _redirect_to_earlier_order(request, order)
        order.process_job = fulfil_large_order.enqueue(order).id
        order.save(update_fields=["process_job"])
    messages.success(request, f"Order {order.pk} was placed. Approve or withdraw it within a minute.")
    return redirect_to_order(order)


@require_POST
def approve_or_withdraw(request: HttpRequest, order_id: int, event: str) -> HttpResponse:
    """Send the "approved" or "withdrawn" event to the order's job. Only the first one counts."""
    order = get_object_or_404(Order, pk=order_id, process_job__isnull=False)
    if send_event(fulfil_large_order, event, "a visitor", for_call={"order": order}, unless_late=True):
        messages.success(request, f"Order {order.pk} is {event}.")
    else:
        messages.warning(request, f"Too late: order {order.pk} is not waiting for an answer.")
    return redirect_to_order(order)


@require_POST
def start_packing(request: HttpRequest, order_id: int) -> HttpResponse:
    """Start packing an order: a slow job, which can be cancelled."""
    with transaction.atomic():
        order = get_object_or_404(Order.objects.select_for_update(), pk=order_id)
        # A parcel that waited for a cancelled payment would be cancelled too.
        payments = Job.objects.filter(pk=order.receipt_job).exclude(state=JobState.CANCELLED)
        after = [] if order.receipt else list(payments.values_list("pk", flat=True))
        if not (order.receipt or after):
            messages.warning(request, f"Order {order.pk} has no receipt, and can't be packed.")
            return redirect_to_order(order)
        earlier = Job.objects.filter(pk=order.parcel_job).first()
        if order.parcel_job and (reason := reason_not_to_pack_again(earlier)):
            messages.warning(request, f"Order {order.pk} {reason}.")
            return redirect_to_order(order)
        _enqueue_packing(order, after)
        order.save(update_fields=["parcel_job"])
    messages.success(request, f"Order {order.pk} will be packed{' once it is paid' if after else ''}.")
    return redirect_to_order(order)


@require_POST
def cancel_packing(request: HttpRequest, order_id: int) -> HttpResponse:
    """Cancel the packing job, and show the outcome."""
    order = get_object_or_404(Order, pk=order_id, parcel_job__isnull=False)
    try:
        done = pack_parcel.get_result(str(order.parcel_job)).cancel().value
    except TaskResultDoesNotExist:
        done = "finished so long ago that its job has been pruned"
    hint = " The handler hears of it at its worker's next heartbeat." if done == "asked to stop" else ""
    messages.info(request, f"Packing order {order.pk}: {done}.{hint}")
    return redirect_to_order(order)


def _enqueue_packing(order: Order, payments: list[Any]) -> None:
    """Pack an order after its payment job, if it has one, and tell the customer after both."""
    packed = pack_parcel.using(after=payments).enqueue(order.pk)
    tell_customer.using(after=[*payments, packed]).enqueue(order)
    order.parcel_job = packed.id


def _has_broker() -> bool:
    return "RABBITMQ" in settings.BACKWAVE


def redirect_to_order(order: Order) -> HttpResponse:
    """Redirect to an order's card in the list."""
    return redirect(f"{reverse('shop:orders')}#order-{order.pk}")


def _redirect_to_earlier_order(request: HttpRequest, order: Order) -> HttpResponse:
    messages.info(request, f"This form has placed {order}. It was sent again, which has changed nothing.")
    return redirect_to_order(order)


def _new_form() -> OrderForm:
    return OrderForm(initial={"email": "ada@example.com", "quantity": 1})


def _render_orders_page(
    request: HttpRequest, form: OrderForm, *, failure: dict[str, Any] | None = None, status: int = 200
) -> HttpResponse:
    context = {"form": form, "failure": failure, **_order_list_context()}
    return render(request, "shop/orders.html", context, status=status)


def _order_list_context() -> dict[str, Any]:
    """Read the newest orders and their jobs, in two queries, and the steps of the large ones."""
    newest = list(Order.objects.order_by("-pk")[:ORDERS_SHOWN])
    ids = [job for order in newest for job in (order.receipt_job, order.parcel_job, order.process_job) if job]
    jobs = Job.objects.in_bulk(ids)
    now = timezone.now()
    cards = [
        OrderCard(
            order=order,
            receipt=JobDisplay.from_id(order.receipt_job, jobs, now),
            parcel=JobDisplay.from_id(order.parcel_job, jobs, now),
            process=JobDisplay.from_id(order.process_job, jobs, now),
            steps=_step_displays(order, now),
        )
        for order in newest
    ]
    unfinished = any(card.unfinished for card in cards)
    return {"cards": cards, "most": ORDERS_SHOWN, "unfinished": unfinished, "has_broker": _has_broker()}


def _step_displays(order: Order, now: datetime) -> list[StepDisplay]:
    if order.process_job is None:
        return []
    try:
        result = fulfil_large_order.get_result(str(order.process_job))
    except TaskResultDoesNotExist:  # pruned
        return []
    return [StepDisplay(step, now) for step in result.steps()]


def _rollback_context(order: Order, error: OutOfStock) -> dict[str, Any]:
    """Count the order and job rows after the rollback, to show that neither exists."""
    return {
        "error": error,
        "job": order.receipt_job,
        "orders": Order.objects.filter(pk=order.pk).count(),
        "jobs": Job.objects.filter(pk=order.receipt_job).count(),
    }
