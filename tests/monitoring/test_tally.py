"""The tally's rows, and what the tally writer counts and keeps."""

from unittest.mock import Mock

import pytest
from django.db import OperationalError, connection, transaction

from django_backwave import operations
from django_backwave.client.notes import AttemptAnnotations
from django_backwave.core import tally as core
from django_backwave.core.outcome import Released, Snoozed, Unroutable, timeout_outcome
from django_backwave.core.tally import OTHER, Span, TallyKey, minute_of
from django_backwave.models import Tally
from django_backwave.store import tally
from django_backwave.store.reads.tally import failure_history
from django_backwave.worker import clock as worker_clock
from django_backwave.worker.database.shared_connection import SharedConnection
from django_backwave.worker.database.sqlite import WriteLock
from django_backwave.worker.tally_writer import TallyWriter
from tests.monitoring.support import add_to_tally, tally_totals
from tests.monitoring.why.support import JOB_NAME
from tests.support.factories import (
    FAILED,
    NOW,
    SUCCEEDED,
    UNROUTABLE_GRACE,
    claimed_job,
    make_report,
    now_plus,
    second_connection,
    settle_reports,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

DONE, MINUTE = ("succeeded", ""), minute_of(NOW)
ONE = TallyKey(MINUTE, JOB_NAME, "default", "succeeded", "", 5), (1, 0.0, 0.0)


@pytest.fixture
def writer():
    return TallyWriter(SharedConnection("default", lease=60), write_lock=WriteLock("default"), log=Mock())


def test_roll_up_preserves_sums_even_with_late_counts():
    for total in (5, 10):
        add_to_tally(2, ago=1), add_to_tally(3)
        tally.roll_up(using="default")
        assert tally_totals(Span.MINUTE) == tally_totals(Span.HOUR) == tally_totals() == {DONE: total}
    assert Tally.objects.get(span=Span.FRESH).count == 6
    assert Tally.objects.get(span=Span.EVER).waited == 2


def test_roll_up_drops_old_and_future_rows_but_keeps_totals():
    for count, ago in ((1, 180), (10, 181), (100, 31 * 1440), (1000, -120)):
        add_to_tally(count, ago=ago)
    tally.roll_up(using="default")
    assert [tally_totals(span)[DONE] for span in (Span.MINUTE, Span.HOUR, Span.EVER)] == [1, 11, 1111]


@pytest.mark.parametrize("field", ["name", "queue", "error"])
def test_new_labels_above_the_cardinality_limit_are_counted_as_other(field, monkeypatch):
    monkeypatch.setattr(core, f"MAX_{field.upper()}S", 2)
    for word in "aAcda":
        add_to_tally(1, ago=1, **{field: word})
        tally.roll_up(using="default")
    assert dict(Tally.objects.filter(span=Span.EVER).values_list(field, "count")) == {
        "a": 2,
        "A": 1,
        OTHER: 2,
    }


@pytest.mark.parametrize(("agos", "began"), [((5, 65), 65), ((5, 66), 5), ((10, 70, 125, 200, 400), 240)])
def test_failure_streak_starts_after_the_last_hour_without_failures(agos, began):
    for ago in agos:
        add_to_tally(1, "Timeout", ago=ago)
    tally.roll_up(using="default")
    hours, minute = failure_history((JOB_NAME, "Timeout"), MINUTE, using="default")
    assert (sum(hours), MINUTE - minute) == (len(agos), began)


@pytest.mark.parametrize(
    ("outcome", "started", "row", "expected"),
    [
        (SUCCEEDED, 1, {}, DONE),
        (SUCCEEDED, 1, {"worker": "another"}, None),
        (FAILED, 1, {}, ("failed", "ValueError")),
        (FAILED, 1, {"name": "cancel"}, ("cancelled", "")),
        (timeout_outcome(1), 1, {}, ("timed_out", "TimedOut")),
        (Snoozed(5), 1, {}, ("snoozed", "")),
        (Released(), 1, {}, ("released", "")),
        (Released(), None, {}, None),
        (Unroutable(""), None, {}, ("unroutable", "")),
        (Unroutable(""), None, {"unroutable_since": now_plus(-5)}, None),
        (Unroutable(""), None, {"unroutable_since": now_plus(-UNROUTABLE_GRACE)}, ("unroutable", "")),
    ],
)
def test_tally_counts_only_outcomes_that_are_recorded_or_end_a_job(writer, outcome, started, row, expected):
    job = claimed_job(due_at=now_plus(-9), enqueued_at=now_plus(-3), **row)
    if job.name == "cancel":
        operations.cancel([job.job_id])
    ended = make_report(job, outcome, started_after=started)
    execution = Mock(
        job=job,
        report=ended,
        overdue=None,
        annotations=AttemptAnnotations(),
        seconds=0.1,
        started_at=1,
        ended_at=1.1,
        claimed_at=worker_clock.monotonic(),
    )
    writer.count_settled([(execution, *settle_reports(ended))], grace=UNROUTABLE_GRACE)
    writer.write()
    rows = Tally.objects.filter(span=Span.FRESH).values_list("outcome", "error", "minute", "bucket", "waited")
    assert list(rows) == ([(*expected, MINUTE, 7, 3)] if expected else [])


@pytest.mark.django_db(transaction=True)
@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.parametrize("span", [Span.LOCK, Span.FRESH])
def test_counts_are_buffered_while_a_tally_row_is_locked(writer, span):
    add_to_tally(1)
    writer.add_counts([ONE])
    with second_connection() as other, transaction.atomic(using=other):
        Tally.objects.using(other).select_for_update().get(pk=Tally.objects.get(span=span).pk)
        assert writer.write() is (span is Span.LOCK)
    assert tally_totals() == {DONE: 1}
    writer.write()
    assert tally_totals() == {DONE: 2}


@pytest.mark.django_db(transaction=True)
def test_lost_commit_reply_does_not_count_twice(writer, monkeypatch):
    def lose(commit=connection.commit):
        commit()
        raise OperationalError("the connection is gone")

    add_to_tally(1)
    writer.add_counts([ONE])
    with monkeypatch.context() as patch:
        patch.setattr(connection, "commit", lose)
        writer.write()
    writer.write()
    assert tally_totals() == {DONE: 2}


@pytest.mark.parametrize("outcome", [SUCCEEDED, FAILED], ids=["succeeded", "failed"])
def test_an_enqueue_time_from_a_wrong_clock_adds_no_negative_wait(writer, outcome):
    job = claimed_job(due_at=now_plus(-3), enqueued_at=now_plus(10**6))
    report = make_report(job, outcome)
    times = {"started_at": 0, "ended_at": 1, "seconds": 1, "claimed_at": worker_clock.monotonic()}
    execution = Mock(job=job, report=report, overdue=None, annotations=AttemptAnnotations(), **times)

    writer.count_settled([(execution, *settle_reports(report))], grace=UNROUTABLE_GRACE)
    writer.write()

    assert Tally.objects.get(span=Span.FRESH).waited == 3


def test_batch_is_tallied_separately_by_name_and_queue(writer):
    ends = []
    for name, queue, wait in ("aq1", "aq2", "bq4", "ar8"):
        job = claimed_job(name=name, queue=queue, due_at=now_plus(-int(wait)), enqueued_at=now_plus(-(10**4)))
        times = {
            "started_at": 0,
            "ended_at": 0.0005,
            "seconds": 0.0005,
            "claimed_at": worker_clock.monotonic(),
        }
        ends.append(
            (
                Mock(
                    job=job, report=make_report(job), overdue=None, annotations=AttemptAnnotations(), **times
                ),
                *settle_reports(make_report(job)),
            )
        )
    writer.count_settled(ends, grace=UNROUTABLE_GRACE)
    writer.write()
    rows = Tally.objects.filter(span=Span.FRESH, bucket=0).values_list(
        "name", "queue", "count", "seconds", "waited"
    )
    assert sorted(rows) == [("a", "q", 2, 0.001, 3), ("a", "r", 1, 0.0005, 8), ("b", "q", 1, 0.0005, 4)]
