"""The examples on the page about steps are run as they stand there."""

from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import DEFAULT, Mock

import pytest
from django.contrib.auth.models import User
from django.http import HttpResponse
from django.shortcuts import get_object_or_404

from django_backwave import send_event
from django_backwave.testing import run_jobs
from tests.app.models import Account, Entry
from tests.docs.code_blocks import DOCS, code_blocks


def example(text):
    [code] = (block.code for block in code_blocks(DOCS / "steps.md") if text in block.code)
    return code


ORDER, NEWSLETTER, STATUS, ITS_TEST = map(example, ["def fulfil", "def send_news", ".steps()", "def test_"])
WEEK = timedelta(days=8)

pytestmark = pytest.mark.django_db


class CardDeclined(Exception):
    pass


@pytest.fixture
def shop(empty_registries, clock, rf):
    names = {"__name__": "shop.jobs", "HttpResponse": HttpResponse, "get_object_or_404": get_object_or_404}
    names |= {"Order": Account, "CardDeclined": CardDeclined, "book": Mock(return_value=None)}
    names["gateway"] = Mock(charge=Mock(return_value="ch_1"), refund=Mock(return_value="re_1"))
    names["carrier"] = Mock(ship=Mock(return_value="parcel 1"), recall=Mock(return_value=None))
    exec(ORDER + NEWSLETTER + ITS_TEST, names)  # noqa: S102
    order, request = Account.objects.create(cents=990), rf.post("/")
    request.user = User.objects.create(username="ana")
    return SimpleNamespace(
        **names, names=names, order=order, click=lambda: names["approve"](request, order.pk).status_code
    )


def run_and_get_final_output(until=WEEK):
    return run_jobs(until=until, replay=True, raise_errors=False)[-1].result.output


def service_call_counts(shop):
    return [each.call_count for each in (shop.carrier.ship, shop.book, shop.gateway.refund)]


@pytest.mark.parametrize("early", [False, True])
def test_an_approved_order_is_shipped_and_a_double_click_is_refused(shop, early):
    shop.fulfil.using(queue_name="vip").enqueue(shop.order)
    if not early:
        run_jobs(replay=True)

    assert [shop.click(), shop.click()] == [202, 409]
    assert (run_and_get_final_output(), service_call_counts(shop)) == ("shipped", [1, 1, 0])


def test_a_withdrawn_order_is_refunded(shop, capsys):
    result = shop.fulfil.enqueue(shop.order)
    run_jobs(replay=True)
    exec(STATUS, {**shop.names, "job_id": result.id})  # noqa: S102
    send_event(result, "withdrawn")

    assert capsys.readouterr().out == "charge done\napproved waiting\n"
    assert (shop.click(), run_and_get_final_output(), service_call_counts(shop)) == (
        409,
        "refunded",
        [0, 0, 1],
    )


def test_a_declined_card_ends_the_order(shop):
    shop.gateway.charge.side_effect = CardDeclined
    shop.fulfil.enqueue(shop.order)

    assert (run_and_get_final_output(), shop.gateway.charge.call_count, service_call_counts(shop)) == (
        "declined",
        1,
        [0, 0, 0],
    )


def test_a_carrier_that_hangs_leads_to_the_refund(shop, clock):
    shop.carrier.ship.side_effect = lambda *_, **__: clock.advance(minutes=1)
    shop.fulfil.enqueue(shop.order)
    shop.click()

    assert (run_and_get_final_output(), service_call_counts(shop)) == ("refunded", [3, 0, 1])
    shop.carrier.recall.assert_called_once_with(shop.order)


def test_an_approval_while_the_refund_waits_for_its_retry_is_refused(shop):
    shop.gateway.refund.side_effect = [OSError, "re_1"]
    shop.fulfil.enqueue(shop.order)
    run_and_get_final_output(timedelta(days=7))

    assert (shop.click(), run_and_get_final_output(), service_call_counts(shop)) == (
        409,
        "refunded",
        [0, 0, 2],
    )
    assert len({each.kwargs["key"] for each in shop.gateway.refund.call_args_list}) == 1


def test_an_answer_before_the_order_or_after_its_refund_is_refused(shop):
    assert shop.click() == 409
    shop.test_an_order_without_approval_is_refunded(run_jobs, shop.order)
    assert shop.click() == 409


def test_the_newsletter_reaches_each_member_once_although_a_mail_fails(shop):
    def mail(member):
        fails()
        sent.append(member.key)
        Entry.objects.filter(pk=member.pk).update(value="mailed")

    fails, sent = Mock(side_effect=[DEFAULT, DEFAULT, OSError, *[DEFAULT] * 4]), []
    Entry.objects.bulk_create(Entry(key=key) for key in "abcdef")
    unmailed = Mock(filter=lambda mailed: Entry.objects.filter(value="").order_by("key"))
    shop.names.update(mail=mail, Member=Mock(objects=unmailed))
    shop.send_newsletter.enqueue()

    run_and_get_final_output()

    assert sent == list("abcdef")


def test_the_first_example_sends_each_mail_once_and_three_days_apart(shop, monkeypatch):
    sent = []
    monkeypatch.setattr(User, "email_user", lambda user, subject, message: sent.append(subject))
    exec(example("def onboard"), shop.names)  # noqa: S102
    shop.names["onboard"].enqueue(User.objects.create(username="bo", email="bo@example.com"))

    run_and_get_final_output(timedelta(days=2))
    assert sent == ["Welcome"]
    run_and_get_final_output(timedelta(days=2))
    assert sent == ["Welcome", "Three tips"]
