"""The short examples of the topic pages are run as they stand there, and do what their pages say."""

import sys
from datetime import timedelta
from importlib.util import module_from_spec, spec_from_file_location
from unittest.mock import Mock, patch
from uuid import uuid4

import pytest
from django.contrib.auth.models import User
from django.core.mail import send_mail
from django.db import transaction
from django.utils import timezone, translation

from django_backwave import JobState, conf, job, schedule, send_event
from django_backwave.checks import check_settings
from django_backwave.signals import job_retrying
from django_backwave.testing import enqueued_jobs, run_jobs
from tests.app.models import Account
from tests.docs.code_blocks import DOCS, code_blocks

pytestmark = pytest.mark.django_db

DAY = timedelta(days=1)


class CardDeclined(Exception):
    pass


def example(page, text):
    [code] = (block.code for block in code_blocks(DOCS / f"{page}.md") if text in block.code)
    return code


def stand_in():
    """Return a mock function whose result a step can store."""
    return Mock(return_value=None)


@pytest.fixture
def import_code(empty_registries, clock, tmp_path, monkeypatch):
    """Import blocks as a real module, because schedules need an import and `unless_late` reads the source."""

    def import_blocks(*blocks, **given):
        path = tmp_path / f"example_{uuid4().hex}.py"
        path.write_text("\n".join(blocks))
        spec = spec_from_file_location(path.stem, path)
        module = module_from_spec(spec)
        vars(module).update(job=job, timedelta=timedelta, timezone=timezone, transaction=transaction, **given)
        monkeypatch.setitem(sys.modules, path.stem, module)
        spec.loader.exec_module(module)
        return module

    monkeypatch.setattr(timezone, "now", lambda: clock.now)
    return import_blocks


@pytest.fixture
def mailer(settings):
    """Django 6.1 warns about a mail without this setting, which would fail a job for the wrong reason."""
    settings.MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}


@pytest.fixture
def order():
    return Account.objects.create(cents=990)


def test_the_key_function_ignores_the_case_of_an_address(import_code):
    shop = import_code(example("unique", "def subscribe"))
    addresses = ["ana@example.com", "Ana@example.com", "bo@example.com"]

    assert [shop.subscribe.enqueue(address).created for address in addresses] == [True, False, True]


def test_a_shop_gets_one_stock_warning_per_hour(import_code, clock):
    warn = import_code(example("unique", "def warn_of")).warn_of_low_stock
    warn.enqueue(7)

    clock.advance(minutes=59)
    assert not warn.enqueue(7).created
    clock.advance(minutes=2)
    assert warn.enqueue(7).created


def test_a_second_request_for_a_receipt_names_the_first_job(import_code):
    shop = import_code(example("unique", "def send_receipt"), example("unique", "def request_receipt"))

    assert shop.request_receipt(7) == "Your receipt is on its way."
    [receipt] = enqueued_jobs()
    assert receipt.id in shop.request_receipt(7)


@pytest.mark.parametrize(("left_out", "seconds_left"), [("", 60), ('on_conflict="replace", ', 20)])
def test_debouncing_counts_from_the_last_change_only_with_replace(import_code, clock, left_out, seconds_left):
    shop = import_code(example("unique", "def reindex").replace(left_out, ""), search=Mock())
    shop.product_changed(7)
    clock.advance(seconds=40)
    shop.product_changed(7)

    assert run_jobs(until=timedelta(seconds=seconds_left - 1)) == []
    assert len(run_jobs(until=timedelta(seconds=1))) == 1
    shop.product_changed(7)
    assert len(enqueued_jobs()) == 1


@pytest.mark.parametrize(
    ("name", "queue", "in_that_queue", "elsewhere"),
    [("max_due_age", "mail", 60, 3600), ("max_standstill", "reports", 1800, 120)],
)
def test_a_queue_gets_its_own_threshold(import_code, settings, name, queue, in_that_queue, elsewhere):
    settings.BACKWAVE = import_code(example("alerts", name)).BACKWAVE

    assert check_settings() == []
    assert (conf.threshold(name, queue), conf.threshold(name, "default")) == (in_that_queue, elsewhere)


def test_the_order_is_unlocked_although_its_charge_fails(import_code, order):
    shop = import_code(
        "@job(max_attempts=1)\ndef charge(order_id): raise OSError", example("workflows", "def unlock_order")
    )
    shop.charge_and_unlock(order)

    states = [run.result.state for run in run_jobs(raise_errors=False)]

    assert states == [JobState.DEAD_LETTERED, JobState.SUCCEEDED]


def test_the_documented_test_of_a_workflow_passes(import_code):
    shop = import_code(example("workflows", "def count_book"), example("workflows", "def test_"))

    shop.test_the_words_of_all_pages_are_counted(run_jobs)


def test_the_job_that_waits_for_its_pages_returns_their_sum(import_code, run_jobs):
    shop = import_code(example("workflows", "def count_book"), example("workflows", "def count_text"))
    shop.count_text.enqueue("one two\fthree")

    assert run_jobs()[-1].result.output == 3


def test_the_job_that_survives_a_failed_part_refunds_only_that_parcel(import_code):
    shop = import_code(
        "from django_backwave import job\n@job(max_attempts=1)\ndef ship_parcel(pk): assert pk != 8",
        example("workflows", "def fulfil"),
        charge_for=stand_in(),
        refund_for=stand_in(),
    )
    shop.fulfil.enqueue([7, 8, 9])

    assert run_jobs(raise_errors=False)[-1].result.state is JobState.SUCCEEDED
    shop.charge_for.assert_called_once_with([7, 8, 9])
    shop.refund_for.assert_called_once_with([8])


def test_a_payment_keeps_its_key_and_is_not_charged_again_if_booking_fails(import_code, order):
    gateway = Mock(charge=Mock(side_effect=[OSError, "ch_1"]))
    book = Mock(side_effect=[OSError, None])
    shop = import_code(example("steps", "def pay"), Order=Account, gateway=gateway, book_payment=book)
    shop.pay.enqueue(order)

    assert run_jobs(until=DAY, raise_errors=False)[-1].result.state is JobState.SUCCEEDED
    first, second = gateway.charge.call_args_list
    assert first == second
    book.assert_called_with(order, "ch_1")


@pytest.mark.parametrize(
    ("error", "releases", "state"),
    [(CardDeclined, 1, JobState.SUCCEEDED), (TimeoutError, 0, JobState.DEAD_LETTERED)],
)
def test_a_seat_is_released_only_if_the_card_is_declined(import_code, order, error, releases, state):
    shop = import_code(
        example("steps", "def buy_ticket"),
        Order=Account,
        CardDeclined=CardDeclined,
        gateway=Mock(charge=Mock(side_effect=error)),
        reserve_seat=stand_in(),
        release_seat=stand_in(),
    )
    shop.buy_ticket.enqueue(order)

    assert run_jobs(until=DAY, replay=True, raise_errors=False)[-1].result.state is state
    assert (shop.reserve_seat.call_count, shop.release_seat.call_count) == (1, releases)


def test_the_survey_waits_for_the_delivery(import_code):
    carrier = Mock(is_delivered=Mock(side_effect=[False, False, True]))
    shop = import_code(example("steps", "def follow_parcel"), carrier=carrier, send_survey=stand_in())
    shop.follow_parcel.enqueue("P1")

    run_jobs(until=timedelta(minutes=90))
    shop.send_survey.assert_not_called()
    run_jobs(until=DAY)
    shop.send_survey.assert_called_once_with("P1")


def test_an_approved_article_is_published(import_code):
    shop = import_code(example("steps", "def review"), publish=stand_in())
    shop.review.enqueue(7)
    import_code(example("steps", "send_event(review"), review=shop.review, send_event=send_event)

    run_jobs()

    shop.publish.assert_called_once_with(7, "ana")


TWO_WAITS = """
SIGNED = "signed"

@job(takes_context=True, steps=["paid", "signed"])
def rent(context):
    context.receive("paid", timeout=60)
    context.receive({name}, timeout=60)
"""


@pytest.mark.parametrize(("name", "is_sent"), [('"signed"', True), ("SIGNED", False)])
def test_unless_late_accepts_a_second_early_event_only_if_its_name_is_a_literal(import_code, name, is_sent):
    result = import_code(TWO_WAITS.format(name=name)).rent.enqueue()
    send_event(result, "paid")

    assert send_event(result, "signed", unless_late=True) is is_sent


def test_the_stock_changes_only_for_a_committed_order(import_code):
    stock = Account.objects.create(cents=10)
    code = example("guarantees", "def place_order").replace("pieces", "cents").replace("(item=", "(pk=")
    shop = import_code(code, Stock=Account, Order=Mock())
    shop.place_order(stock.pk, 3)
    with transaction.atomic():
        shop.place_order(stock.pk, 5)
        transaction.set_rollback(True)

    run_jobs()

    assert Account.objects.get().cents == 7


def test_the_thumbnail_of_a_deleted_photo_is_cancelled(import_code):
    photo = User.objects.create(username="photo")
    import_code(example("handlers", "def make_thumbnail"), Photo=User).make_thumbnail.enqueue(photo)
    photo.delete()

    assert run_jobs()[-1].result.state is JobState.CANCELLED


def test_a_failed_receipt_is_sent_again(import_code, mailer):
    shop = import_code(example("failures", "Thank you for your order."))
    shop.send_receipt.enqueue("ana@example.com")

    with patch("django.core.mail.EmailMessage.send", side_effect=[ConnectionError, 1]) as send:
        runs = run_jobs(until=DAY, raise_errors=False)

    assert (send.call_count, runs[-1].result.state) == (2, JobState.SUCCEEDED)


def test_a_failed_offer_is_not_sent_again_and_its_retry_is_counted(import_code, mailer, request):
    shop = import_code(
        example("failures", "def send_offer"),
        example("hooks", "def count_retry"),
        metrics=Mock(),
        send_mail=send_mail,
    )
    request.addfinalizer(lambda: job_retrying.disconnect(shop.count_retry))
    shop.send_offer.enqueue("ana@example.com")

    with patch("django.core.mail.EmailMessage.send", side_effect=ConnectionError) as send:
        runs = run_jobs(until=DAY, raise_errors=False)

    assert (send.call_count, runs[-1].result.state) == (1, JobState.SUCCEEDED)
    shop.metrics.increment.assert_called_once_with("retries", job=f"{shop.__name__}.send_offer")


def test_the_job_that_counts_its_subprocesses_has_valid_options(import_code):
    import_code(example("processes", "def print_invoice")).print_invoice.enqueue(7)

    assert [run.outcome for run in run_jobs()] == ["succeeded"]


def test_a_paused_schedule_can_be_run_by_hand(import_code):
    import_code("@job\ndef import_prices(country): ...", example("schedules", "prices-fr"), schedule=schedule)

    import_code(example("schedules", "schedules.take_back"))

    assert [result.kwargs for result in enqueued_jobs()] == [{"country": "de"}]


def test_failed_mail_is_sent_after_the_outage(import_code):
    shop = import_code(
        '@job(queue_name="mail", max_attempts=1)\ndef greet(): send()', send=Mock(side_effect=[OSError, None])
    )
    shop.greet.enqueue()
    run_jobs(raise_errors=False)

    import_code(example("admin", "mail server works again"))

    assert [run.outcome for run in run_jobs()] == ["succeeded"]


SHOP = """
@job
def send_receipt(order_id):
    send_mail("Receipt", "Thank you!", None, ["ada@example.com"])

@job
def send_report(): ...

def place_order(email, euros):
    order = Order.objects.create(cents=100 * euros)
    send_receipt.enqueue(order.pk)
    return order
"""


def test_the_documented_tests_of_an_enqueue_and_an_outage_pass(import_code, mailer, db):
    tests = example("testing", "def test_only_a_receipt"), example("testing", "def test_a_long_outage")
    shop = import_code(SHOP, *tests, Order=Account, send_mail=send_mail)

    shop.test_only_a_receipt_is_enqueued(db)
    shop.test_a_long_outage_makes_a_dead_letter(run_jobs)


HANDLERS_IN_A_TIME_ZONE = """
@job
def plain():
    return timezone.get_current_timezone_name()

@job
async def asynchronous():
    return timezone.get_current_timezone_name()

def headers(task):
    return {"user": user_id}
"""


@pytest.mark.parametrize("handler", ["plain", "asynchronous"])
@pytest.mark.parametrize("has_user", [True, False])
def test_the_hook_that_queries_serves_both_kinds_of_handler(import_code, settings, handler, has_user):
    # A user's row stands in for the profile, and its last name for the time zone.
    user = User.objects.create(last_name="Asia/Tokyo")
    hook = example("hooks", "class InUserTimeZone").replace("user_id=", "pk=")
    hook = hook.replace('"time_zone"', '"last_name"')
    shop = import_code(hook, HANDLERS_IN_A_TIME_ZONE, Profile=User, user_id=user.pk if has_user else None)
    hooks = {"ON_ENQUEUE": "headers", "AROUND": "InUserTimeZone"}
    settings.BACKWAVE = {key: [f"{shop.__name__}.{name}"] for key, name in hooks.items()}
    result = getattr(shop, handler).enqueue()

    run_jobs()

    result.refresh()
    assert result.return_value == ("Asia/Tokyo" if has_user else settings.TIME_ZONE)


ATOMIC_HANDLER_WITH_CALLBACK = """
@job(atomic=True)
def book():
    languages.append(translation.get_language())
    transaction.on_commit(lambda: languages.append(translation.get_language()))
"""


def test_the_callback_of_an_atomic_job_runs_with_the_hooks_language(import_code, settings):
    shop = import_code(example("hooks", "def in_language"), ATOMIC_HANDLER_WITH_CALLBACK, languages=[])
    hooks = {"ON_ENQUEUE": "headers", "AROUND": "in_language"}
    settings.BACKWAVE = {key: [f"{shop.__name__}.{name}"] for key, name in hooks.items()}
    with translation.override("de"):
        shop.book.enqueue()

    run_jobs()

    assert shop.languages == ["de", "de"]
