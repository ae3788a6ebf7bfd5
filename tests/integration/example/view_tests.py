"""The shop's views under the shop's own settings; `test_views.py` runs pytest on this."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from datetime import timedelta
from functools import partial
from threading import Barrier
from typing import Any
from unittest import mock
from uuid import uuid4

import pytest
from django.db import connection
from django.test import Client
from django.urls import reverse
from django.utils import timezone
from shop import carrier, gateway, jobs, views
from shop.jobs import pack_parcel, send_receipt
from shop.models import Entry, Order, Stock

from django_backwave import JobState, Retry, operations
from django_backwave.models import Event, Job
from django_backwave.testing import run_jobs

pytestmark = pytest.mark.django_db

FORM = {"email": "ada@example.com", "item": "lamp", "quantity": 2, "token": uuid4()}


def place_order(client: Client, **more: str) -> Order:
    answer = client.post(reverse("shop:place_order"), FORM | {"token": uuid4()} | more)
    order = Order.objects.latest("pk")
    assert answer.status_code == 302
    assert answer["Location"] == f"/#order-{order.pk}"
    return order


def newest_orders_page(client: Client) -> str:
    answer = client.get(reverse("shop:newest_orders"))
    assert answer.status_code == 200
    return str(answer.content.decode())


def shown_messages(client: Client) -> list[str]:
    return [str(message) for message in client.get("/").context["messages"]]


def set_job_state(job: Any, state: JobState, **values: Any) -> None:
    """Put a job into a state, as a worker would."""
    now = timezone.now()
    values = {"finished_at": now, "attempt": 1, "started_at": now, "lease_expires_at": None} | values
    if state is JobState.RUNNING:
        values |= {"finished_at": None, "lease_expires_at": timezone.now() + timedelta(minutes=1)}
    assert Job.objects.filter(pk=job).update(state=state.value, **values) == 1


def test_placing_an_order_enqueues_its_receipt_job(client: Client) -> None:
    order = place_order(client)

    assert (order.email, order.quantity, order.amount) == ("ada@example.com", 2, 7800)
    job = Job.objects.get()
    assert (job.pk, job.name, job.payload["args"]) == (
        order.receipt_job,
        send_receipt.job_name,
        [order.pk],
    )
    assert shown_messages(client) == [f"Order {order.pk} was placed."]


def test_order_with_packing_runs_receipt_parcel_and_notification_in_order(client: Client) -> None:
    order = place_order(client, pack="1")

    assert Job.objects.get(pk=order.parcel_job).name == pack_parcel.job_name
    assert "waits for the payment" in client.get("/").text
    with mock.patch("time.sleep"):
        runs = run_jobs()
    assert [run.result.task.name for run in runs] == ["send_receipt", "pack_parcel", "tell_customer"]
    assert runs[0].result.output["receipt"] in runs[-1].result.output


@pytest.mark.parametrize(
    ("operate", "end"),
    [(operations.requeue, JobState.SUCCEEDED), (partial(operations.discard, done=False), JobState.CANCELLED)],
)
def test_a_declined_card_holds_the_parcel_until_an_operator_decides(client, operate, end) -> None:
    client.post(reverse("harness:decline"))
    run_jobs(raise_errors=False)
    order = Order.objects.get()
    paid, packed = (Job.objects.get(pk=each) for each in (order.receipt_job, order.parcel_job))
    assert (paid.job_state, packed.job_state) == (JobState.DEAD_LETTERED, JobState.WAITING)
    assert "was declined" in newest_orders_page(client)

    operate([paid.pk])
    with mock.patch("time.sleep"):
        run_jobs()

    assert [job.job_state for job in Job.objects.all()] == [end, end]


@pytest.mark.parametrize("page", ["shop:place_order", "shop:place_large_order"])
def test_a_form_that_is_sent_twice_places_one_order(client: Client, page: str) -> None:
    first, second = (client.get("/").context["form"]["token"].value() for _ in range(2))

    answers = [client.post(reverse(page), FORM | {"token": first}) for _ in range(2)]

    assert {each["Location"] for each in answers} == {f"/#order-{Order.objects.get().pk}"}
    assert Job.objects.count() == 1
    assert "It was sent again" in shown_messages(client)[-1]
    client.post(reverse(page), FORM | {"token": second})
    assert Order.objects.count() == 2


@pytest.mark.skipif(connection.vendor == "sqlite", reason="SQLite runs one transaction at a time")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("page", ["shop:place_order", "shop:place_large_order"])
def test_two_requests_that_both_find_no_order_place_one(page: str) -> None:
    both_found_none, save = Barrier(2, timeout=60), Order.save

    def insert_together(order: Order, **options: Any) -> None:
        if order.pk is None:
            both_found_none.wait()
        save(order, **options)

    def click(_: int) -> str:
        with closing(connection):
            return str(Client().post(reverse(page), FORM)["Location"])

    with mock.patch.object(Order, "save", insert_together), ThreadPoolExecutor(2) as pool:
        locations = set(pool.map(click, range(2)))

    assert locations == {f"/#order-{Order.objects.get().pk}"}
    assert Job.objects.count() == 1


def test_the_customer_is_told_after_a_payment_that_was_taken_by_hand(client: Client) -> None:
    order = place_order(client, pack="1", item="chair", quantity="99")
    run_jobs(raise_errors=False)

    operations.discard([order.receipt_job], done=True)
    with mock.patch("time.sleep"):
        runs = run_jobs()

    assert runs[-1].result.output == f"Order {order.pk} is on its way."


@pytest.mark.parametrize("is_pruned", [False, True])
def test_an_order_whose_payment_was_discarded_is_not_packed_again(client: Client, is_pruned: bool) -> None:
    order = place_order(client, pack="1", item="chair", quantity="99")
    run_jobs(raise_errors=False)
    operations.discard([order.receipt_job], done=False)
    run_jobs()
    if is_pruned:
        Job.objects.filter(pk=order.receipt_job).delete()

    client.post(reverse("shop:pack", args=[order.pk]))

    assert shown_messages(client)[-1] == f"Order {order.pk} has no receipt, and can't be packed."
    assert "<button" not in newest_orders_page(client)
    assert Job.objects.filter(name=pack_parcel.job_name).get().pk == Order.objects.get().parcel_job


def test_an_order_with_a_receipt_is_packed_although_its_payment_job_was_cancelled(client: Client) -> None:
    order = place_order(client)
    Order.objects.update(receipt="R-0001")
    operations.cancel([order.receipt_job])

    client.post(reverse("shop:pack", args=[order.pk]))

    assert shown_messages(client)[-1] == f"Order {order.pk} will be packed."
    with mock.patch("time.sleep"):
        assert [run.result.task.name for run in run_jobs()] == ["pack_parcel", "tell_customer"]


def test_an_invoice_gets_its_order_and_its_date(client: Client) -> None:
    client.post(reverse("harness:jam"))
    with mock.patch("shop.jobs.re") as hang:  # `run_jobs` would not kill it
        [run] = run_jobs(queue="reports")

    due = timezone.localdate() + timedelta(days=14)
    assert run.result.output == f"Please pay 12.50 € by {due:%d %B %Y}."
    assert (run.result.key, hang.fullmatch.call_count) == (f"invoice:{Order.objects.get().pk}", 1)


@pytest.fixture
def large_order(client: Client, settings: Any, tmp_path: Any) -> Order:
    """Return a large order that was just placed, with a stock, a gateway and a carrier of its own."""
    settings.GATEWAY_FILE = tmp_path / "gateway.jsonl"
    settings.CARRIER_FILE = tmp_path / "carrier.jsonl"
    Stock.objects.create(item="lamp", pieces=10)
    client.post(reverse("shop:place_large_order"), FORM)
    return Order.objects.get()


def payments_ledger_and_stock() -> tuple[list[int], list[int], int]:
    """Return the amounts that the gateway has moved, the ledger, and the stock."""
    moved = [call["amount"] for call in gateway.calls() if call["charged"]]
    return moved, [entry.pieces for entry in Entry.objects.all()], Stock.objects.get().pieces


def shown_steps(client: Client) -> list[tuple[str, str]]:
    [card] = client.get(reverse("shop:newest_orders")).context["cards"]
    return [(step.name, step.state) for step in card.steps]


def submit_decision(client: Client, order: Order, button: str) -> bool:
    """Approve or withdraw an order, and return whether the visitor is told that it counts."""
    client.post(reverse(f"shop:{button}", args=[order.pk]))
    return not shown_messages(client)[-1].startswith("Too late")


def carrier_actions() -> list[str]:
    """Return what the carrier has done."""
    return [what for call in carrier.calls() for what in ("shipped", "recalled") if call.get(what)]


def run_and_get_output(until: timedelta = timedelta(hours=1)) -> Any:
    """Run the process, from its top after each step, and return its output."""
    run_jobs(until=until, replay=True, raise_errors=False)
    return Job.objects.get().output


SHIPPED, UNDONE = ([7800], [2], 8), ([7800, -7800], [2, -2], 10)


@pytest.mark.parametrize("replay", [False, True])
def test_a_large_order_is_shipped_after_its_approval(
    client: Client, large_order: Order, replay: bool
) -> None:
    run_jobs(replay=replay)
    assert shown_steps(client) == [("charge", "done"), ("book", "done"), ("approved", "waiting")]
    assert f'id="approve-{large_order.pk}"' in newest_orders_page(client)

    assert [submit_decision(client, large_order, each) for each in ("approve", "approve", "withdraw")] == [
        True,
        False,
        False,
    ]
    run_jobs(replay=replay)

    assert Job.objects.get().output == "Shipped as parcel P-0001, with receipt R-0001."
    assert (payments_ledger_and_stock(), carrier_actions()) == (SHIPPED, ["shipped"])
    assert f'id="approve-{large_order.pk}"' not in newest_orders_page(client)
    assert client.get(reverse("shop:track", args=[large_order.pk])).status_code == 200


def test_withdrawn_order_is_refunded_its_original_amount_after_an_edit(client, large_order) -> None:
    run_jobs(replay=True)
    Order.objects.update(quantity=5, amount=19500)

    assert [submit_decision(client, large_order, each) for each in ("withdraw", "approve")] == [True, False]
    assert (run_and_get_output(), payments_ledger_and_stock(), carrier_actions()) == (
        "Refunded, with receipt R-0002.",
        UNDONE,
        [],
    )
    assert shown_steps(client)[2:] == [("withdrawn", "done"), ("unbook", "done"), ("refund", "done")]


def test_large_order_is_refunded_when_its_approval_times_out(client: Client, large_order: Order) -> None:
    run_and_get_output()

    assert shown_steps(client)[2:] == [("approved", "timed out"), ("unbook", "done"), ("refund", "done")]
    assert (payments_ledger_and_stock(), carrier_actions()) == (UNDONE, [])
    assert (submit_decision(client, large_order, "approve"), Event.objects.count()) == (False, 0)


def test_an_approval_is_refused_while_the_refund_waits_for_its_retry(
    client: Client, large_order: Order
) -> None:
    with mock.patch.object(gateway, "refund", side_effect=Retry(600)):
        run_and_get_output(2 * jobs.APPROVAL_TIMEOUT)

    assert shown_steps(client)[-1] == ("refund", "unfinished")
    assert not submit_decision(client, large_order, "approve")
    assert (run_and_get_output(), payments_ledger_and_stock(), carrier_actions()) == (
        "Refunded, with receipt R-0002.",
        UNDONE,
        [],
    )


def test_an_early_approval_finds_its_order_in_another_queue(client: Client, large_order: Order) -> None:
    Job.objects.all().delete()
    jobs.fulfil_large_order.using(queue_name="vip").enqueue(large_order)

    assert submit_decision(client, large_order, "approve")
    assert run_and_get_output().startswith("Shipped")
    assert shown_steps(client) == [], "the order names a job that is gone"


def test_a_declined_card_ends_a_large_order(client: Client, large_order: Order) -> None:
    Order.objects.update(amount=gateway.CARD_LIMIT + 1)

    assert (run_and_get_output(), payments_ledger_and_stock()) == ("The card was declined.", ([], [], 10))
    page = client.get(reverse("shop:track", args=[large_order.pk])).text
    assert ("The card was declined." in page, "Done" in page) == (True, False)
    assert not submit_decision(client, large_order, "approve")


def test_charge_with_lost_replies_is_dead_lettered_and_succeeds_after_requeue(
    client: Client, large_order: Order
) -> None:
    def charge_and_lose_reply(charge: Any = gateway.charge, **call: Any) -> None:
        charge(**call)
        raise ConnectionResetError

    with mock.patch.object(gateway, "charge", charge_and_lose_reply):
        run_and_get_output(timedelta(days=1))
    assert Job.objects.get().job_state is JobState.DEAD_LETTERED

    operations.requeue([large_order.process_job])

    assert submit_decision(client, large_order, "approve")
    assert run_and_get_output().startswith("Shipped")
    assert payments_ledger_and_stock() == SHIPPED


def test_a_parcel_is_recalled_if_the_carrier_hangs(client: Client, large_order: Order) -> None:
    Order.objects.update(item=carrier.HANGING_ITEM)
    Stock.objects.update(item=carrier.HANGING_ITEM)
    submit_decision(client, large_order, "approve")

    with mock.patch.object(carrier, "time") as hang:  # `run_jobs` would not kill it
        hang.sleep.side_effect = TimeoutError
        run_and_get_output()

    assert shown_steps(client)[3:] == [
        ("ship", "failed"),
        *((each, "done") for each in ("recall", "unbook", "refund")),
    ]
    assert (payments_ledger_and_stock(), carrier_actions(), hang.sleep.call_count) == (
        UNDONE,
        ["shipped", "recalled"],
        3,
    )
    with pytest.raises(carrier.Recalled):
        carrier.ship(key="late", order=large_order.pk, item="lamp")


def test_a_large_order_that_cannot_be_booked_is_only_refunded(client: Client, large_order: Order) -> None:
    with mock.patch.object(Entry.objects, "create", side_effect=jobs.GiveUp("the ledger is closed")):
        run_and_get_output()

    assert shown_steps(client) == [("charge", "done"), ("book", "failed"), ("refund", "done")]
    assert payments_ledger_and_stock() == ([7800, -7800], [], 10)


def test_rush_places_more_orders_than_the_limit_and_holds_them_at_the_gateway(client: Client) -> None:
    with mock.patch("harness.hanging_gateway.hold_responses") as hold:
        client.post(reverse("harness:rush"))

    hold.assert_called_once_with(*(job.payload["args"][0] for job in Job.objects.order_by("pk")))
    assert Job.objects.count() > 5


def test_failure_after_enqueue_rolls_back_the_order_and_its_job(client: Client) -> None:
    answer = client.post(reverse("shop:place_order"), FORM | {"fail": "1"})

    assert answer.status_code == 409
    assert not Order.objects.exists()
    assert not Job.objects.exists()
    text = " ".join(answer.content.decode().split())
    assert "The last lamp has just been sold. Nothing was written." in text
    assert "Looked for again: 0 orders and 0 jobs found." in text
    assert 'value="ada@example.com"' in text, "the form keeps what was typed"


def test_failure_page_reports_leftover_rows_if_there_is_no_transaction(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(views, "transaction", mock.Mock(atomic=nullcontext))

    answer = client.post(reverse("shop:place_order"), FORM | {"fail": "1"})

    text = " ".join(answer.content.decode().split())
    assert "Nothing was written" not in text
    assert "1 order and 1 job found." in text


@pytest.mark.parametrize(
    "wrong",
    [{"email": "no address"}, {"email": ""}, {"item": "ship"}, {"quantity": 0}, {"quantity": 100}],
    ids=repr,
)
def test_invalid_form_returns_400_and_creates_no_order(client: Client, wrong: dict[str, Any]) -> None:
    answer = client.post(reverse("shop:place_order"), FORM | wrong)

    assert answer.status_code == 400
    [field] = wrong
    assert list(answer.context["form"].errors) == [field]
    assert b'aria-invalid="true"' in answer.content
    assert not Order.objects.exists()


def test_an_order_is_packed_once_at_a_time(client: Client) -> None:
    order = place_order(client)
    for _ in range(2):
        client.post(reverse("shop:pack", args=[order.pk]))

    assert Job.objects.filter(name=pack_parcel.job_name).count() == 1
    assert shown_messages(client)[-2:] == [
        f"Order {order.pk} will be packed once it is paid.",
        f"Order {order.pk} is being packed already.",
    ]

    order.refresh_from_db()
    set_job_state(order.parcel_job, JobState.CANCELLED)
    client.post(reverse("shop:pack", args=[order.pk]))
    assert Job.objects.filter(name=pack_parcel.job_name).count() == 2


@pytest.mark.parametrize("is_paid", [False, True])
def test_the_customer_is_told_once_if_the_order_is_packed_after_a_cancel(
    client: Client, is_paid: bool
) -> None:
    order = place_order(client, pack="1")
    operations.cancel([order.parcel_job])
    if is_paid:
        run_jobs()

    client.post(reverse("shop:pack", args=[order.pk]))
    with mock.patch("time.sleep"):
        told = [run.result.output for run in run_jobs() if run.result.task.name == "tell_customer"]

    assert told == [f"Order {order.pk} is on its way. Your receipt is {Order.objects.get().receipt}."]


@pytest.mark.parametrize("attempt", [0, 1])
@pytest.mark.parametrize("state", [*JobState, None])
def test_only_a_cancelled_parcel_is_packed_by_a_new_job(
    client: Client, state: JobState | None, attempt: int
) -> None:
    order = place_order(client, pack="1")
    if state is None:
        Job.objects.filter(pk=order.parcel_job).delete()
    else:
        unfinished = {} if state.is_terminal else {"finished_at": None}
        set_job_state(order.parcel_job, state, attempt=attempt, **unfinished)

    buttons = re.findall(r">(Pack[a-z ]*)</button>", newest_orders_page(client))
    client.post(reverse("shop:pack", args=[order.pk]))

    is_cancelled = state is JobState.CANCELLED
    assert buttons == (["Pack again" if attempt else "Pack"] if is_cancelled else [])
    assert (str(Order.objects.get().parcel_job) != str(order.parcel_job)) is is_cancelled


@pytest.mark.parametrize(("done", "says"), [(True, "is packed already"), (False, "will be packed")])
def test_a_discarded_parcel_is_packed_again_unless_it_was_done_by_hand(
    client: Client, done: bool, says: str
) -> None:
    order = place_order(client, pack="1")
    set_job_state(order.parcel_job, JobState.DEAD_LETTERED)
    operations.discard([order.parcel_job], done=done)
    assert "never started" not in newest_orders_page(client)

    client.post(reverse("shop:pack", args=[order.pk]))

    assert says in shown_messages(client)[-1]


@pytest.mark.parametrize(
    ("state", "values", "facts"),
    [
        (JobState.CANCELLED, {"started_at": None, "unstarted": 1}, "never started"),
        (JobState.QUARANTINED, {"started_at": None, "unstarted": 1}, "never started"),
        (JobState.CANCELLED, {"started_at": None}, "attempt 1"),  # discarded, or requeued and cancelled
        (JobState.DEAD_LETTERED, {"started_at": None}, "attempt 1"),  # its worker died before a heartbeat
        (JobState.CANCELLED, {}, "attempt 1"),  # it may have waited for a retry
        (JobState.QUARANTINED, {}, "attempt 1"),
        (JobState.RUNNING, {"started_at": None}, "attempt 1 · starting"),
        (JobState.DEAD_LETTERED, {}, "attempt 1 · took under 1 s"),
    ],
)
def test_never_started_is_said_only_of_a_job_without_attempts(
    client: Client, state: JobState, values: dict[str, Any], facts: str
) -> None:
    set_job_state(place_order(client).receipt_job, state, **values)

    assert f'<span class="facts">{facts}</span>' in newest_orders_page(client)


@pytest.mark.parametrize(("minutes", "shown"), [(125, "2 h 5 min"), (5013, "3 d 11 h")])
def test_a_long_duration_is_shown_in_hours_or_days(client: Client, minutes: int, shown: str) -> None:
    now = timezone.now()
    times = {"started_at": now - timedelta(minutes=minutes), "finished_at": now}
    set_job_state(place_order(client).receipt_job, JobState.SUCCEEDED, **times)

    assert f"took {shown}" in newest_orders_page(client)


@pytest.mark.parametrize(
    ("state", "says"),
    [
        (JobState.READY, "cancelled"),
        (JobState.RUNNING, "asked to stop"),
        (JobState.SUCCEEDED, "already finished"),
        (None, "pruned"),
    ],
)
def test_cancel_says_what_it_did(client: Client, state: JobState | None, says: str) -> None:
    order = place_order(client, pack="1")
    if state is None:
        Job.objects.all().delete()
    elif state is not JobState.READY:
        set_job_state(order.parcel_job, state)

    client.post(reverse("shop:cancel_packing", args=[order.pk]))

    assert says in shown_messages(client)[-1]
    if state is JobState.RUNNING:
        assert 'data-state="running, asked to stop"' in newest_orders_page(client)
        assert f'id="cancel-{order.pk}"' not in newest_orders_page(client)


@pytest.mark.parametrize("page", ["pack", "cancel_packing", "approve"])
def test_unknown_order_returns_404(client: Client, page: str) -> None:
    assert client.post(reverse(f"shop:{page}", args=[1])).status_code == 404


@pytest.mark.parametrize("state", JobState)
def test_order_list_is_marked_for_polling_while_a_job_is_unfinished(client: Client, state: JobState) -> None:
    order = place_order(client)
    set_job_state(order.receipt_job, state, **({} if state.is_terminal else {"finished_at": None}))

    page = newest_orders_page(client)

    assert f'data-unfinished="{"no" if state.is_terminal else "yes"}"' in page
    assert f'data-state="{state.label}"' in page


def test_order_list_shows_attempts_timing_and_output_of_a_job(client: Client) -> None:
    order = place_order(client)
    assert "waits for a worker" in newest_orders_page(client)

    now = timezone.now()
    Job.objects.update(
        state=JobState.READY,
        failures=2,
        attempt=3,
        due_at=now + timedelta(seconds=100),
        cause="OSError: <no> net",
    )
    page = newest_orders_page(client)
    assert "attempt 3 · 2 of 5 failures · due in 1 min 3" in page
    assert "cause: OSError: &lt;no&gt; net" in page

    set_job_state(order.receipt_job, JobState.RUNNING, started_at=now - timedelta(seconds=7), attempt=4)
    assert "attempt 4 · 2 of 5 failures · for 7 s" in newest_orders_page(client)

    set_job_state(
        order.receipt_job,
        JobState.SUCCEEDED,
        started_at=now,
        finished_at=now + timedelta(milliseconds=5),
        attempt=4,
        failures=0,
        cause="",
        output={"receipt": "R-1 <b>"},
    )
    page = newest_orders_page(client)
    assert "attempt 4 · took under 1 s" in page
    assert "{&quot;receipt&quot;: &quot;R-1 &lt;b&gt;&quot;}" in page

    set_job_state(order.receipt_job, JobState.CANCELLED, attempt=0, started_at=None)
    assert "never started" in newest_orders_page(client)

    Job.objects.all().delete()
    page = newest_orders_page(client)
    assert "pruned" in page
    assert 'data-unfinished="no"' in page


def test_the_number_of_queries_does_not_grow(
    client: Client, django_assert_num_queries: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(views, "ORDERS_SHOWN", 3)
    for _ in range(5):
        last = place_order(client, pack="1")

    with django_assert_num_queries(2):
        page = newest_orders_page(client)

    assert page.count("<article") == 3
    assert "These are the 3 newest." in page
    assert page.index(f'id="order-{last.pk}"') < page.index(f'id="order-{last.pk - 1}"')
    with django_assert_num_queries(2):
        client.get(reverse("shop:orders"))


def test_orders_page_complies_with_a_strict_content_security_policy(client: Client) -> None:
    place_order(client)

    answer = client.get(reverse("shop:orders"))

    assert "default-src 'self'" in answer["Content-Security-Policy"]
    text = answer.content.decode()
    for refused in ("<style", "style=", "onclick", "javascript:", "//cdn", "https://"):
        assert refused not in text
    assert text.count("<script") == text.count('<script src="/static/')


def test_posts_need_a_token() -> None:
    strict = Client(enforce_csrf_checks=True)

    assert strict.post(reverse("shop:place_order"), FORM).status_code == 403


def test_order_pages_send_no_store_and_place_order_rejects_get(client: Client) -> None:
    for page in ("shop:orders", "shop:newest_orders"):
        assert "no-store" in client.get(reverse(page))["Cache-Control"]
    assert client.get(reverse("shop:place_order")).status_code == 405


def test_a_delivery_is_added_once_to_each_item() -> None:
    Stock.objects.bulk_create(Stock(item=item, pieces=1) for item in views.PRICES)
    today = timezone.localdate()
    for _ in range(2):
        jobs.restock.enqueue(today)
        run_jobs(replay=True)

    assert [stock.pieces for stock in Stock.objects.all()] == [101, 101, 101]


def test_the_bestseller_is_found_when_each_item_is_counted() -> None:
    for item, quantity in zip(views.PRICES, (2, 5, 3), strict=True):
        Stock.objects.create(item=item, pieces=0)
        Order.objects.create(email="ana@example.com", item=item, quantity=quantity, amount=100)
    jobs.find_bestseller.enqueue()

    assert run_jobs(replay=True)[-1].result.output == list(views.PRICES)[1]
