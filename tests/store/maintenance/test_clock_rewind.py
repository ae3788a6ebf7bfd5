"""What was written while the database's clock was ahead heals, and no wait is cut short for it (G10)."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.db import transaction

from django_backwave import Limit, job, models
from django_backwave.base.ids import new_id
from django_backwave.core.bridge import FLUSH
from django_backwave.core.driver.maintenance_timer import SWEEP
from django_backwave.core.keys import Admission, OutboxCall
from django_backwave.core.outcome import Released, Snoozed, Unroutable
from django_backwave.core.states import JobState
from django_backwave.models import Consumer, Job, Worker
from django_backwave.monitoring.doctor import Severity
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from django_backwave.store.database import clock
from django_backwave.store.limits import gates
from django_backwave.store.maintenance import clock_rewind
from django_backwave.store.operate.change_jobs import reschedule
from django_backwave.store.running import heartbeat
from django_backwave.worker.maintenance import clock_watch
from tests.store.keyed_jobs import claim_next, enqueue, keyed_job
from tests.store.limits.support import ManualWorker
from tests.store.races import needs_row_locks
from tests.support.factories import (
    FAILED,
    LEASE,
    NOW,
    OTHER_WORKER,
    WORKER,
    attempts_of,
    claimed_job,
    job_row,
    make_report,
    now_plus,
    ready_job,
    second_connection,
    settle_reports,
    snapshot_tables,
)
from tests.worker.support import make_maintenance, make_runtime

pytestmark = pytest.mark.django_db

DAY = 24 * 3600.0
AHEAD = now_plus(2 * DAY)
NEW, RETURN, REPLACE = Admission.NEW, Admission.RETURN, Admission.REPLACE


def correct_timestamps(now=NOW):
    walk = clock_rewind.TimestampCorrector(lease=20.0)
    count = walk.step(using="default", now=now)
    while walk.is_under_way:
        count += walk.step(using="default", now=now)
    return count


def freeze_clock_at(instant):
    return clock.use_virtual_clock(lambda _: instant)


def announce_worker(name, now):
    values = {"host": "", "pid": 1, "queues": None, "names": [], "concurrency": 1, "version": ""}
    heartbeat.register_worker(name=name, started_at=now, using="default", now=now, **values)


# Jobs.


def test_sweep_makes_a_job_enqueued_while_the_clock_was_ahead_due():
    late = ready_job(now=clock.add_seconds(clock.read("default"), 2 * DAY))

    make_maintenance().run_batch(SWEEP)

    assert job_row(late).due_at <= clock.read("default")


def test_flush_job_is_due_immediately_after_a_clock_rewind():
    flush = ready_job(now=AHEAD, name=FLUSH, run_after=now_plus(2 * DAY + 300))

    assert (correct_timestamps(), job_row(flush).due_at) == (1, NOW)


@pytest.mark.parametrize(
    ("outcome", "seconds"), [(FAILED, 8), (Snoozed(5 * DAY), 5 * DAY), (Unroutable("no handler"), 5)]
)
def test_retry_delay_restarts_once_after_a_clock_rewind(outcome, seconds):
    taken = claimed_job()
    Job.objects.update(lease_expires_at=now_plus(3 * DAY))
    settle_reports(make_report(taken, outcome), now=AHEAD)

    assert [correct_timestamps(), correct_timestamps()] == [1, 0]
    assert job_row(taken).due_at == now_plus(seconds)
    assert job_row(taken).unroutable_since in (None, NOW)
    [attempt] = attempts_of(taken)
    assert (attempt.started_at, attempt.finished_at) == (now_plus(1 - 2 * DAY), NOW)


def test_explicit_due_times_are_kept_after_a_clock_rewind():
    for seconds in (DAY, 2 * DAY + 1):
        ready_job(now=AHEAD, run_after=now_plus(seconds))
    moved, handed_back = claimed_job(now=AHEAD), claimed_job(now=AHEAD, run_after=now_plus(DAY))
    settle_reports(make_report(moved, FAILED), make_report(handed_back, Released()), now=AHEAD)
    reschedule([moved.job_id], now_plus(2 * DAY + 9), using="default", now=AHEAD)
    enqueue(queue="keyed", now=AHEAD)
    settle_reports(
        make_report(claim_next("keyed", now=AHEAD), Unroutable("no handler"), started_after=None), now=AHEAD
    )
    assert enqueue(queue="keyed", on_conflict="replace", run_after=now_plus(3 * DAY), now=AHEAD) == [
        (REPLACE, 1)
    ]
    before = snapshot_tables()

    assert (correct_timestamps(), snapshot_tables()) == (0, before)


def test_correction_reaches_every_job_in_batches(monkeypatch):
    monkeypatch.setattr(clock_rewind, "SCAN_BATCH_SIZE", 2)
    places = [{}, *({"state": JobState.WAITING, "lane": lane} for lane in ("crm/a", "crm/b"))]
    for queue in "ab":
        for _ in range(5):
            ready_job(queue=queue, state=JobState.WAITING)  # a child
        for place in places:
            for priority in (0, 5):
                for now in (NOW, NOW, NOW, AHEAD, AHEAD, AHEAD, now_plus(3 * DAY)):
                    ready_job(now=now, queue=queue, priority=priority, **place)

    assert clock_rewind.TimestampCorrector(lease=20.0).step(using="default", now=NOW) == 0
    assert correct_timestamps() == 48
    assert {each.due_at for each in Job.objects.all()} == {NOW}


# Leases and workers.


def test_future_leases_of_a_dead_worker_are_reset_to_one_lease_duration():
    usual, own = claimed_job(now=AHEAD), claimed_job(now=AHEAD, worker=OTHER_WORKER, lease_seconds=7.0)
    announce_worker(WORKER, AHEAD)
    with freeze_clock_at(AHEAD):
        heartbeat.register_consumer("c", queues=[], busy_for=None, unacked=0, using="default")

    assert [correct_timestamps(), correct_timestamps()] == [4, 0]
    assert [job_row(each).lease_expires_at for each in (usual, own)] == [now_plus(LEASE), now_plus(7)]
    assert (Worker.objects.get().seen_at, Consumer.objects.get().seen_at) == (NOW, NOW)


def test_correction_leaves_long_live_leases_unchanged():
    claimed_job(lease=3 * DAY, worker=OTHER_WORKER)
    announce_worker(OTHER_WORKER, NOW)
    claimed_job(lease_seconds=3 * DAY)
    claimed_job(lease=DAY)  # it was renewed after the correction, and its worker's row was not yet
    announce_worker(WORKER, AHEAD)
    before = snapshot_tables()

    correct_timestamps()

    assert snapshot_tables() == before


@pytest.mark.django_db(transaction=True)
def test_locked_lease_is_corrected_by_the_next_scan():
    needs_row_locks()
    taken = claimed_job(now=AHEAD)
    announce_worker(WORKER, AHEAD)
    with second_connection() as other, transaction.atomic(other):
        Job.objects.using(other).select_for_update().get()
        assert correct_timestamps() == 0

    correct_timestamps()

    assert job_row(taken).lease_expires_at == now_plus(LEASE)


# Limits.


@job(limit=Limit("rewound", starts=5, per=1))
def paced(): ...


def count_starts_at(hand, instant):
    with freeze_clock_at(instant):
        return len(hand.start())


@pytest.mark.parametrize("step", [60, 2 * DAY])
def test_rate_limit_resumes_without_a_burst_after_a_clock_rewind(step):
    with freeze_clock_at(NOW):
        paced.enqueue(), paced.enqueue()
        hand = ManualWorker([paced])
        hand.claim()
    assert [count_starts_at(hand, now_plus(step)), count_starts_at(hand, now_plus(1))] == [1, 0]

    correct_timestamps(now_plus(1))

    assert [count_starts_at(hand, now_plus(1.1)), count_starts_at(hand, now_plus(1.25))] == [0, 1]


@pytest.mark.parametrize(
    ("spent", "spent_at", "closed_at"), [(0, NOW, AHEAD), (1, AHEAD, AHEAD), (1, AHEAD, NOW)]
)
def test_slow_down_keeps_its_duration_after_a_clock_rewind(spent, spent_at, closed_at):
    models.Limit.objects.create(key="crm", spent=spent, spent_at=spent_at)
    gates.close([("crm", 3 * DAY)], using="default", now=closed_at)

    correct_timestamps()

    assert models.Limit.objects.get().closed_until == now_plus(3 * DAY)


# Keys.


def enqueue_outcomes_at(*seconds, window):
    return [enqueue(window=window, now=now_plus(each))[0][0] for each in seconds]


def test_short_unique_window_ends_after_a_large_clock_rewind():
    assert enqueue_outcomes_at(2 * DAY, 0, 1, 2, window=2.0) == [NEW, NEW, RETURN, NEW]


@pytest.mark.parametrize(("step", "window"), [(60, 2.0), (3600, 2.0), (2 * DAY, 7 * DAY)])
def test_unique_window_restarts_if_it_is_long_or_the_rewind_is_small(step, window):
    assert enqueue_outcomes_at(step, 0, window - 0.1, window, window=window) == [NEW, RETURN, RETURN, NEW]


def test_key_lock_wait_is_not_mistaken_for_a_clock_rewind():
    enqueue(window=2.0, now=AHEAD)
    readings = iter([NOW])

    with clock.use_virtual_clock(lambda _: next(readings, AHEAD)):
        assert enqueue(window=2.0, now=None) == [(RETURN, 1)]
    assert enqueue(window=2.0, now=AHEAD) == [(RETURN, 1)]


def replace_key_intent(new, **changes):
    return new._replace(intent=new.intent._replace(**changes))


def test_a_schedules_window_does_not_count_from_a_future_occurrence():
    for now in (AHEAD, NOW):
        assert enqueue(replace_key_intent(keyed_job(window=60.0), occurrence=now), now=now)[0][0] is NEW


@pytest.mark.parametrize("through_outbox", [False, True])
def test_future_dated_enqueue_does_not_supersede_a_later_outbox_enqueue(through_outbox):
    def called(now):
        return replace_key_intent(
            keyed_job(on_conflict="replace"), call=OutboxCall(now, new_id(), now, now + timedelta(days=1))
        )

    enqueue(called(AHEAD) if through_outbox else keyed_job(), now=AHEAD)

    assert enqueue(called(NOW), now=now_plus(1)) == [(REPLACE, 1)]


# The doctor.


def test_the_doctor_notes_rows_from_the_future():
    def future_rows_result(now):
        return next(
            each for each in run_all_checks(known=[], using="default", now=now) if each.check == "future-rows"
        )

    settle_reports(make_report(claimed_job(now=AHEAD)), now=AHEAD)
    ready_job(now=AHEAD, run_after=now_plus(3 * DAY))
    ready_job(run_after=now_plus(3 * DAY))
    announce_worker(WORKER, AHEAD)
    models.Limit.objects.create(key="crm", spent_at=AHEAD)

    assert future_rows_result(NOW).severity is Severity.NOTE
    assert future_rows_result(NOW).text.endswith("2 jobs, 1 limit, 1 worker.")
    assert future_rows_result(AHEAD).severity is Severity.OK


@pytest.mark.parametrize(
    ("event", "walks"),
    [("nothing", 1), ("an outage", 2), ("a step ahead", 1), ("a step back", 16)],
)
def test_worker_corrects_timestamps_at_start_and_after_an_outage_or_rewind(monkeypatch, event, walks):
    seconds, ahead, walked = 0.0, 0.0, []
    monkeypatch.setattr("django_backwave.worker.clock.monotonic", lambda: seconds)
    monkeypatch.setattr(clock_rewind.TimestampCorrector, "step", lambda _, using: walked.append(seconds) or 0)
    watch = clock_watch.ClockWatch(make_runtime())

    for sweep in range(900):  # an hour
        if sweep == 100:
            seconds += 75 * (event == "an outage")
            ahead = {"a step ahead": 3600, "a step back": -10}.get(event, 0)
        watch.record_database_time(NOW + timedelta(seconds=seconds + ahead))
        watch.rewind_if_due()
        seconds += 4

    assert len(walked) == pytest.approx(walks, abs=walks // 10)
