"""Whatever takes an int or a float also takes other libraries' real numbers."""

from decimal import Decimal
from fractions import Fraction
from importlib.util import find_spec

import pytest
from django.db import transaction

from django_backwave import (
    Backoff,
    Limit,
    Retry,
    SlowDown,
    Snooze,
    Step,
    conf,
    first_time,
    job,
    operations,
    schedules,
)
from django_backwave.amqp import outgoing_validation
from django_backwave.checks import settings as settings_checks
from django_backwave.client.notes import Progress
from django_backwave.client.options import check_options
from django_backwave.exceptions import InvalidArguments, InvalidJob
from django_backwave.models import Job, Schedule
from django_backwave.models import Limit as LimitRow
from django_backwave.testing import run_jobs
from tests.app.models import Entry
from tests.features.steps.support import plain_workflow  # noqa: F401

pytestmark = pytest.mark.django_db

WHOLE = [Decimal(5), Fraction(5)]
FRACTIONAL = [Decimal("2.5"), Fraction(5, 2)]
NO_NUMBERS = [True, "5", 5j, Decimal("NaN"), Decimal("sNaN"), Decimal("Infinity"), Decimal("1e999999")]
if find_spec("numpy"):
    import numpy as np

    WHOLE += [np.int64(5), np.uint8(5)]
    FRACTIONAL += [np.float32(2.5), np.float64(2.5)]
    NO_NUMBERS += [np.True_, np.float32("nan"), np.float64("inf"), np.timedelta64(5, "ns"), np.array([5])]


@job(limit=Limit("real-numbers", at_once=1))
def accept(*args):
    return list(map(repr, args))


def changed_priority(number):
    result = accept.enqueue()
    operations.change([result.id], priority=number)
    return Job.objects.get().priority


def overridden_limit(number):
    operations.set_limit("real-numbers", at_once=number)
    return LimitRow.objects.get().set_at_once


def stored_catch_up(number):
    schedules.put("hourly", accept, "@hourly", overlap=True, catch_up=number)
    return Schedule.objects.get().catch_up


#: Each function passes a number to the API, and returns what that has kept.
TAKES_A_COUNT = {
    "max_attempts": lambda number: accept.using(max_attempts=number).max_attempts,
    "max_memory": lambda number: check_options({"max_memory": number}, "a job")["max_memory"],
    "step's max_attempts": lambda number: Step("ship", max_attempts=number).max_attempts,
    "at_once": lambda number: Limit(at_once=number).at_once,
    "starts": lambda number: Limit(starts=number, per=1).starts,
    "set_limit": overridden_limit,
    "change": changed_priority,
    "catch_up": stored_catch_up,
    "count": lambda number: len(schedules.upcoming("@hourly", count=number)),
    "message's priority": lambda number: outgoing_validation._check_priority(number, "priority"),
}
TAKES_ANY_NUMBER = {
    "done": lambda number: Progress.checked(number, None, "").done,
    "total": lambda number: Progress.checked(0, number, "").total,
    "base": lambda number: Backoff(base=number).base,
    "timeout": lambda number: accept.using(timeout=number).timeout,
    "expires": lambda number: accept.using(expires=number).expires,
    "per": lambda number: Limit(starts=1, per=number).per,
    "Retry": lambda number: Retry(number).seconds,
    "Snooze": lambda number: Snooze(number).seconds,
}
REFUSALS = (InvalidJob, TypeError, ValueError)


@pytest.mark.parametrize("number", WHOLE, ids=repr)
@pytest.mark.parametrize("use", [*TAKES_A_COUNT, *TAKES_ANY_NUMBER])
def test_a_whole_number_is_kept_as_an_int_would_be(use, number):
    keep = (TAKES_A_COUNT | TAKES_ANY_NUMBER)[use]
    with transaction.atomic():
        expected = keep(5)
        transaction.set_rollback(True)

    assert repr(keep(number)) == repr(expected)


@pytest.mark.parametrize("number", FRACTIONAL, ids=repr)
@pytest.mark.parametrize("use", TAKES_ANY_NUMBER)
def test_a_fractional_number_becomes_a_float(use, number):
    assert repr(TAKES_ANY_NUMBER[use](number)) == "2.5"


@pytest.mark.parametrize("use", TAKES_A_COUNT)
def test_a_count_must_be_whole(use):
    for number in (*FRACTIONAL, 5.0):
        with pytest.raises(REFUSALS, match=r"whole number|integer"):
            TAKES_A_COUNT[use](number)


@pytest.mark.parametrize("use", [*TAKES_A_COUNT, *TAKES_ANY_NUMBER])
def test_what_is_no_finite_real_number_is_refused(use):
    for value in NO_NUMBERS:
        with pytest.raises(REFUSALS, match="got "):
            (TAKES_A_COUNT | TAKES_ANY_NUMBER)[use](value)


@pytest.mark.parametrize("number", WHOLE, ids=repr)
class TestWholeCalls:
    def test_a_handler_reports_progress_and_loops(self, number, plain_workflow):  # noqa: F811
        Entry.objects.bulk_create(Entry(key=str(each)) for each in range(7))
        sizes = []

        def code(context):
            context.each("mail", Entry.objects.all(), str, batch_size=number)
            context.each_batch(
                "ship", Entry.objects.all(), lambda rows: sizes.append(len(rows)), batch_size=number
            )
            context.progress(number, number * 2)

        [run] = plain_workflow.start(code)

        assert sizes == [5, 2]
        assert run.result.progress[:2] == (5, 10)
        assert run.result.log(number) == ""

    def test_a_priority_becomes_an_int(self, number):
        assert repr(accept.using(priority=number).priority) == "5"

    def test_slow_down_keeps_its_shortest_delay(self, number):
        assert SlowDown(number).seconds == 5
        assert SlowDown(number / 10).seconds == 1

    def test_a_message_id_equals_the_int(self, number):
        with transaction.atomic():
            assert first_time("shop", 5)
            assert not first_time("shop", number)

    def test_settings_take_it(self, number, settings):
        entries = {"tasks": {"*": {"priority": number}}}
        settings.TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend", "OPTIONS": entries}}
        settings.BACKWAVE = {"MAX_OUTPUT": number, "LEASE": number}

        assert settings_checks.check_settings() == []
        assert (conf.size_in_bytes("MAX_OUTPUT"), conf.seconds("LEASE")) == (5, 5.0)
        assert settings_checks.check_options() == []


def test_a_jobs_arguments_are_not_converted():
    with pytest.raises(InvalidArguments):
        accept.enqueue(Fraction(5))
    accept.enqueue(Decimal(5))

    assert run_jobs()[0].result.output == ["Decimal('5')"]
