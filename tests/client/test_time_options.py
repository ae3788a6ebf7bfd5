"""Timeouts, expiry and asked-for retries as users write them, and what is refused."""

from __future__ import annotations

import pickle
from datetime import UTC, datetime, timedelta

import pytest
from django.utils import timezone

from django_backwave import Backoff, Retry, enqueue_many, job
from django_backwave.client.jobs import BackWaveTask
from django_backwave.exceptions import BackWaveError, InvalidJob, TimedOut
from django_backwave.models import Job
from tests.api import handlers

AT = datetime(2030, 1, 1, 12, tzinfo=UTC)
ECHO = "tests.api.handlers.echo"


def get_only_job():
    [row] = Job.objects.all()
    return row


# timeout=


@pytest.mark.parametrize(
    ("given", "seconds"), [(1, 1.0), (2.5, 2.5), (timedelta(minutes=5), 300.0), (None, None)]
)
def test_a_time_out_is_seconds_or_a_timedelta(given, seconds):
    task = BackWaveTask(func=handlers.plain, name="timed", timeout=given)

    assert task.timeout == seconds


@pytest.mark.parametrize(
    "value", [0, 0.5, -1, timedelta(milliseconds=999), 10**9, float("nan"), float("inf"), "60", True]
)
@pytest.mark.parametrize("option", ["timeout", "expires"])
def test_invalid_timeout_and_expires_values_are_refused(option, value):
    with pytest.raises(InvalidJob) as caught:
        handlers.echo.using(**{option: value})

    assert str(caught.value).startswith(
        f"{option} of {ECHO} must be from 1 to 1,000,000,000 seconds or a timedelta, got "
    )


@pytest.mark.django_db
def test_a_time_out_is_stored_with_the_job():
    handlers.echo.using(timeout=timedelta(seconds=90)).enqueue()

    assert get_only_job().timeout_seconds == 90.0
    assert handlers.echo.get_result(str(get_only_job().pk)).task.timeout == 90.0


@pytest.mark.django_db
def test_timeout_and_expiry_are_null_by_default():
    handlers.echo.enqueue()

    assert (get_only_job().timeout_seconds, get_only_job().expires_at) == (None, None)


# expires=


def test_job_decorator_refuses_the_expires_option():
    with pytest.raises(TypeError, match=r"takes no option 'expires'. Write using\(expires=...\)."):
        job(expires=60)(handlers.plain)


@pytest.mark.django_db
def test_expires_datetime_is_stored_with_the_job():
    result = handlers.echo.using(expires=AT).enqueue()

    assert get_only_job().expires_at == AT
    assert handlers.echo.get_result(result.id).task.expires == AT


@pytest.mark.django_db
@pytest.mark.parametrize("given", [90, timedelta(seconds=90)])
def test_relative_expires_counts_from_the_enqueue(given):
    """G10: by the database's clock."""
    handlers.echo.using(expires=given).enqueue()
    enqueue_many(handlers.echo.using(expires=given), [((), {}), ((), {})])

    for row in Job.objects.all():
        assert row.expires_at - row.enqueued_at == timedelta(seconds=90)


@pytest.mark.django_db
def test_relative_expires_is_recomputed_for_each_enqueue():
    task = handlers.echo.using(expires=90)
    task.enqueue(), task.enqueue()

    first, second = Job.objects.order_by("pk")
    assert second.expires_at - first.expires_at == second.enqueued_at - first.enqueued_at


@pytest.mark.django_db
def test_relative_expires_that_ends_before_run_after_is_refused():
    """They count from the enqueue, and the job would never run."""
    tomorrow = timezone.now() + timedelta(days=1)
    late = handlers.echo.using(run_after=tomorrow, expires=600)
    prepared = late.prepare()
    keyed = late.using(key="k").enqueue
    for enqueue in (late.enqueue, keyed, prepared.enqueue, lambda: enqueue_many(late, [((), {})])):
        with pytest.raises(InvalidJob) as caught:
            enqueue()
        assert str(caught.value) == (
            f"expires of {ECHO} counts from the enqueue, and is over before run_after: the job never runs; "
            "got 600 seconds. Give a datetime that is later than run_after."
        )
    handlers.echo.using(run_after=tomorrow, expires=timedelta(days=2)).enqueue()
    assert get_only_job().expires_at > get_only_job().due_at


@pytest.mark.django_db
def test_expires_in_the_past_is_accepted():
    """The clocks of the machines may differ; the job never runs."""
    handlers.echo.using(expires=timezone.now() - timedelta(days=1)).enqueue()

    assert get_only_job().expires_at < get_only_job().enqueued_at


def test_naive_expires_is_refused_when_use_tz_is_on():
    with pytest.raises(InvalidJob) as caught:
        handlers.echo.using(expires=AT.replace(tzinfo=None))

    assert str(caught.value).startswith(
        f"expires of {ECHO} must be an aware datetime, because USE_TZ is True; got datetime.datetime(2030, "
    )


def test_expires_out_of_the_utc_range_is_refused():
    far = datetime.max.replace(tzinfo=timezone.get_fixed_timezone(-600))

    with pytest.raises(InvalidJob, match=rf"expires of {ECHO} must be a datetime that exists in UTC"):
        handlers.echo.using(expires=far)


@pytest.mark.django_db
def test_expires_must_be_naive_local_time_when_use_tz_is_off(settings):
    settings.USE_TZ, settings.TIME_ZONE = False, "Asia/Karachi"
    with pytest.raises(InvalidJob, match="must be a naive datetime in TIME_ZONE, because USE_TZ is False"):
        handlers.echo.using(expires=AT)

    result = handlers.echo.using(expires=datetime(2030, 1, 1, 17)).enqueue()
    later = handlers.echo.using(expires=90).enqueue()

    settings.USE_TZ = True
    assert Job.objects.get(pk=result.id).expires_at == AT
    row = Job.objects.get(pk=later.id)
    assert row.expires_at - row.enqueued_at == timedelta(seconds=90)


@pytest.mark.django_db
@pytest.mark.parametrize("expires", [AT, AT - timedelta(seconds=1)])
def test_a_job_that_would_expire_before_it_is_due_is_refused(expires):
    task = handlers.echo.using(run_after=AT, expires=expires)

    with pytest.raises(
        InvalidJob, match=rf"expires of {ECHO} must be later than run_after, or the job never"
    ):
        task.enqueue()
    handlers.echo.using(run_after=AT, expires=AT + timedelta(seconds=1)).enqueue()
    assert get_only_job().due_at == AT


def test_task_with_timeout_and_expires_can_be_pickled():
    task = handlers.echo.using(timeout=9, expires=AT)

    assert pickle.loads(pickle.dumps(task)) == task  # noqa: S301 - our own bytes


# Retry


@pytest.mark.parametrize(("after", "seconds"), [(1, 1.0), (2.5, 2.5), (timedelta(minutes=5), 300.0)])
def test_retry_accepts_seconds_or_a_timedelta(after, seconds):
    assert Retry(after=after).seconds == Retry(after).seconds == seconds


@pytest.mark.parametrize(
    ("after", "error", "told"),
    [
        (0.5, ValueError, "Retry takes at least 1 second and less than 10**9, got 0.5."),
        (timedelta(0), ValueError, "Retry takes at least 1 second"),
        (float("nan"), ValueError, "Retry takes at least 1 second"),
        (10**9, ValueError, "Retry takes at least 1 second"),
        ("60", TypeError, "Retry takes seconds or a timedelta, got '60'."),
        (True, TypeError, "Retry takes seconds or a timedelta, got True."),
        (None, TypeError, "Retry takes seconds or a timedelta, got None."),
    ],
)
def test_a_retry_without_a_sensible_delay_is_refused_in_the_handler(after, error, told):
    with pytest.raises(error) as caught:
        Retry(after=after)

    assert str(caught.value).startswith(told)


def test_retry_str_is_its_reason_or_its_delay():
    assert str(Retry(after=60, reason="no answer")) == "no answer"
    assert str(Retry(after=60)) == "again in 60 s"


def test_retry_exception_overrides_retry_on_and_give_up_on():
    """Whatever the options say of exceptions: the handler knows better."""
    for options in ({"retry_on": OSError}, {"give_up_on": Exception}):
        task = BackWaveTask(func=handlers.plain, name="final", backoff=Backoff(), **options)
        assert not task.is_final(Retry(after=60))
        assert task.is_final(ValueError())


def test_timed_out_is_a_backwave_error():
    assert issubclass(TimedOut, BackWaveError)
