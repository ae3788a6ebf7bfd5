"""Awaited: a mark on a job whose end is to be told, and what tells it on PostgreSQL, with the end itself."""

from __future__ import annotations

import select
import threading
from contextlib import contextmanager

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave.base.ids import new_id
from django_backwave.core.outcome import Snoozed, Succeeded, Unroutable
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store import result_waits
from django_backwave.store.claim.claim import claim
from django_backwave.store.claim.release import release_unknown_leases
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.database.notify import JOB_ENDED_CHANNEL, Subscription
from django_backwave.store.maintenance.expire import expire, expire_dead_worker, expire_waiting
from django_backwave.store.operate import actions
from django_backwave.store.result_waits import MAX_LISTENERS, JobEndListener, mark_awaited
from django_backwave.store.settle.atomic import CompletionState, atomic_job_transaction
from django_backwave.store.settle.settle import settle_and_claim
from tests.store.races import rows_locked
from tests.support.factories import (
    FAILED,
    LEASE,
    NOW,
    UNROUTABLE_GRACE,
    WORKER,
    claimed_job,
    job_row,
    job_with_expired_lease,
    make_report,
    now_plus,
    ready_job,
    second_connection,
    settle_reports,
)
from tests.support.processes import WAIT_TIMEOUT, wait_until

pytestmark = pytest.mark.django_db(transaction=True)

END = "the end of what this test says"

on_postgres = pytest.mark.only_on("postgres")


class JobEndSubscriber:
    """Hears of the ends that are told while a test runs."""

    def __init__(self, alias):
        self._subscription = Subscription(alias, channels=[JOB_ENDED_CHANNEL])

    def read_payloads(self):
        """Return the ids so far: a last word is sent, and waited for, after which nothing can come."""
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_notify(%s, %s)", [JOB_ENDED_CHANNEL, END])
        words = set()
        wait_until(lambda: END in words or words.update(self._subscription.read_payloads()))
        return words - {END}


@pytest.fixture
def job_end_subscriber():
    with second_connection() as alias:
        yield JobEndSubscriber(alias)


def awaited_job(job):
    """Return a job once somebody waits for it."""
    assert mark_awaited(getattr(job, "job_id", None) or job.pk, using="default")
    return job


def job_id_text(job):
    return str(getattr(job, "job_id", None) or job.pk)


def cancelled_while_running(**changes):
    job = claimed_job(**changes)
    actions.cancel([job.job_id], using="default", now=NOW)
    return awaited_job(job)


def settle_as_succeeded(job):
    return settle_reports(make_report(job, Succeeded("1")))


def complete_atomically(job):
    final = make_report(job, Succeeded("1"))
    with atomic_job_transaction(
        CompletionState(), job, worker=WORKER, report=lambda: final, using="default", now=NOW
    ):
        pass


def settle_during_claim(job):
    order = ClaimRequest("nowhere", 1, 1, LEASE)
    settle_and_claim(
        [make_report(job)], order, worker=WORKER, unroutable_grace=UNROUTABLE_GRACE, using="default", now=NOW
    )


def sweep_expired_leases(_):
    expire(jitter=float, using="default", now=NOW)


#: Ways to end, each with the job and what ends it.
ENDS = {
    "success": (claimed_job, settle_as_succeeded),
    "success of an atomic job": (claimed_job, complete_atomically),
    "success with a claim": (claimed_job, settle_during_claim),
    "dead letter": (
        lambda: claimed_job(max_attempts=1),
        lambda job: settle_reports(make_report(job, FAILED)),
    ),
    "quarantine": (
        lambda: claimed_job(unroutable_since=now_plus(-2 * UNROUTABLE_GRACE)),
        lambda job: settle_reports(make_report(job, Unroutable("who?"))),
    ),
    "cancel of a waiting job": (ready_job, lambda job: actions.cancel([job.pk], using="default", now=NOW)),
    "cancel of a running job": (
        cancelled_while_running,
        lambda job: settle_reports(make_report(job, FAILED)),
    ),
    "late for a claim": (
        lambda: ready_job(queue="late", expires=1.0),
        lambda _: claim(ClaimRequest("late", 1, 1, LEASE), worker=WORKER, using="default", now=now_plus(2)),
    ),
    "late where nobody claims": (
        lambda: ready_job(expires=1.0),
        lambda _: expire_waiting(using="default", now=now_plus(2)),
    ),
    "lost lease of the last try": (lambda: job_with_expired_lease(max_attempts=1), sweep_expired_leases),
    "dead worker of the last try": (
        lambda: claimed_job(max_attempts=1),
        lambda _: expire_dead_worker(WORKER, ordered=False, jitter=float, using="default", now=NOW),
    ),
    "cancel of a job that was handed back": (
        cancelled_while_running,
        lambda _: release_unknown_leases([], worker=WORKER, using="default", now=NOW),
    ),
}

#: What ends no job.
GOES_ON = {
    "failure with tries left": (claimed_job, lambda job: settle_reports(make_report(job, FAILED))),
    "snooze": (claimed_job, lambda job: settle_reports(make_report(job, Snoozed(5)))),
    "unroutable within the grace": (
        claimed_job,
        lambda job: settle_reports(make_report(job, Unroutable("who?"))),
    ),
    "claim": (
        lambda: ready_job(queue="due"),
        lambda _: claim(ClaimRequest("due", 1, 1, LEASE), worker=WORKER, using="default", now=NOW),
    ),
    "lost lease": (job_with_expired_lease, sweep_expired_leases),
    "request to cancel": (claimed_job, lambda job: actions.cancel([job.job_id], using="default", now=NOW)),
    "hand-back": (claimed_job, lambda _: release_unknown_leases([], worker=WORKER, using="default", now=NOW)),
    "stale success": (job_with_expired_lease, settle_as_succeeded),
}


@on_postgres
class TestEndNotifications:
    @pytest.mark.parametrize("way", ENDS)
    def test_finishing_an_awaited_job_notifies_and_clears_the_flag(self, job_end_subscriber, way):
        """Nobody waits any more then, until somebody says so again."""
        make, end = ENDS[way]
        job = awaited_job(make())
        end(job)
        assert Job.objects.get().job_state.is_terminal
        assert job_end_subscriber.read_payloads() == {job_id_text(job)}
        assert Job.objects.get().awaited is False

    @pytest.mark.parametrize("way", ENDS)
    def test_finishing_a_job_that_is_not_awaited_sends_no_notification(self, job_end_subscriber, way):
        make, end = ENDS[way]
        job = make()
        Job.objects.update(awaited=None)
        end(job)
        assert Job.objects.get().job_state.is_terminal
        assert job_end_subscriber.read_payloads() == set()
        assert Job.objects.get().awaited is None

    @pytest.mark.parametrize("way", GOES_ON)
    def test_non_terminal_transition_sends_no_notification(self, job_end_subscriber, way):
        """And the mark stays."""
        make, event = GOES_ON[way]
        job = awaited_job(make())
        event(job)
        assert not Job.objects.get().job_state.is_terminal
        assert job_end_subscriber.read_payloads() == set()
        assert Job.objects.get().awaited is True

    def test_batch_settle_notifies_only_for_finished_awaited_jobs(self, job_end_subscriber):
        jobs = [claimed_job() for _ in range(4)]
        awaited_job(jobs[1])
        awaited_job(jobs[3])
        settle_reports(
            make_report(jobs[0]),
            make_report(jobs[1]),
            make_report(jobs[2], FAILED),
            make_report(jobs[3], FAILED),
        )
        assert job_end_subscriber.read_payloads() == {job_id_text(jobs[1])}

    def test_rolled_back_cancel_sends_no_notification(self, job_end_subscriber):
        job = awaited_job(ready_job())
        with transaction.atomic():
            actions.cancel([job.pk], using="default", now=NOW)
            transaction.set_rollback(True)
        assert job_end_subscriber.read_payloads() == set()
        assert job_row(job).awaited is True


@on_postgres
@pytest.mark.parametrize("way", ENDS)
def test_notify_false_omits_pg_notify(way, settings):
    """NOTIFY False is for databases that speak PostgreSQL's language and have none."""
    make, end = ENDS[way]
    job = awaited_job(make())
    settings.BACKWAVE = {"NOTIFY": False}
    with CaptureQueriesContext(connection) as queries:
        end(job)
    assert Job.objects.get().job_state.is_terminal
    assert [each["sql"] for each in queries if "pg_notify" in each["sql"].lower()] == []


@pytest.mark.parametrize("way", ENDS)
def test_awaited_job_can_finish_in_every_way(way):
    """On every database, whether or not anybody can be told."""
    make, end = ENDS[way]
    end(awaited_job(make()))
    assert Job.objects.get().job_state.is_terminal


class TestMark:
    def test_mark_awaited_is_idempotent(self):
        job = ready_job()
        assert mark_awaited(job.pk, using="default")
        assert mark_awaited(job.pk, using="default")
        assert job_row(job).awaited is True

    def test_mark_awaited_returns_false_for_a_finished_job(self):
        job = claimed_job()
        settle_reports(make_report(job))
        before = job_row(job).awaited
        assert not mark_awaited(job.job_id, using="default")
        assert job_row(job).awaited is before is None

    def test_mark_awaited_returns_false_for_a_missing_job(self):
        assert not mark_awaited(new_id(), using="default")

    @pytest.mark.only_on("postgres", "mysql")
    def test_mark_awaited_skips_a_locked_job(self):
        """A row that somebody else has locked is not marked, and the wait goes on by looking."""
        job = ready_job()
        with rows_locked(job):
            assert not mark_awaited(job.pk, using="default")
        assert job_row(job).awaited is None

    def test_mark_awaited_does_not_invalidate_the_running_attempt(self):
        """The fence compares other columns."""
        job = claimed_job()
        assert mark_awaited(job.job_id, using="default")
        settle_reports(make_report(job, Succeeded("1")))
        assert job_row(job).job_state is JobState.SUCCEEDED


@contextmanager
def closing_listeners():
    """Give a list, and close what is in it at the end."""
    held: list[JobEndListener] = []
    try:
        yield held
    finally:
        for listener in held:
            listener.close()


def count_listening_connections():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND query LIKE %s",
            [f"LISTEN {JOB_ENDED_CHANNEL}%"],
        )
        return cursor.fetchone()[0]


@on_postgres
class TestJobEndListener:
    def test_listener_waits_for_its_job_and_ignores_others(self):
        with closing_listeners() as held:
            held.append(listener := JobEndListener.try_open("default"))
            mine, other = awaited_job(claimed_job()), awaited_job(claimed_job())
            settle_reports(make_report(other))
            assert select.select([listener], [], [], WAIT_TIMEOUT)[0]
            assert not listener.has_received_end(mine.job_id)
            settle_reports(make_report(mine))
            wait_until(lambda: listener.has_received_end(mine.job_id))

    def test_another_jobs_end_does_not_wake_the_listener(self):
        """It waits for as long as it was told, and is not woken by what others wait for."""
        with closing_listeners() as held:
            held.append(listener := JobEndListener.try_open("default"))
            other = awaited_job(claimed_job())
            settle_reports(make_report(other))
            began = threading.Event()
            threading.Thread(target=lambda: (listener.wait_for(new_id(), 2.0), began.set())).start()
            assert not began.wait(0.05)
            assert began.wait(20)

    def test_open_listeners_are_capped_at_max_listeners(self):
        """The others look from time to time; what is closed makes room."""
        with closing_listeners() as held:
            held += [JobEndListener.try_open("default") for _ in range(MAX_LISTENERS)]
            assert JobEndListener.try_open("default") is None
            held[0].close()
            held[0].close()  # as often as you like
            held.append(JobEndListener.try_open("default"))
            assert held[-1] is not None
            assert JobEndListener.try_open("default") is None
        wait_until(lambda: count_listening_connections() == 0)

    def test_failed_connection_does_not_count_towards_max_listeners(self, monkeypatch):
        def refuse(*_, **__):
            raise OSError("no route to host")

        monkeypatch.setattr(result_waits.notify, "Subscription", refuse)
        for _ in range(MAX_LISTENERS + 1):
            with pytest.raises(OSError, match="no route"):
                JobEndListener.try_open("default")
        monkeypatch.undo()
        with closing_listeners() as held:
            held.append(JobEndListener.try_open("default"))
            assert held[0] is not None

    def test_listener_survives_closing_the_threads_connection(self):
        """The thread's own can be closed, and a pool is left alone."""
        with closing_listeners() as held:
            held.append(listener := JobEndListener.try_open("default"))
            job = awaited_job(claimed_job())
            connection.close()
            settle_reports(make_report(job))
            wait_until(lambda: listener.has_received_end(job.job_id))
