"""Errors at the edges of an attempt and of the worker's threads, which real workers seldom meet."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from unittest.mock import Mock

import pytest
from django.db import OperationalError, connection
from django.tasks.signals import task_started

from django_backwave.client import registry
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.outcome import Failed, InDoubt
from django_backwave.core.protocol import SettleVerdict, StopReason
from django_backwave.core.states import JobState
from django_backwave.exceptions import NotOnce
from django_backwave.models import Job
from django_backwave.worker import heartbeat, poller
from django_backwave.worker.processes import dead_workers
from django_backwave.worker.reporting.reporter import Reporter
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.state import ResolvedHandler, SharedAttemptSettings
from tests.app.models import Entry
from tests.store.races import run_concurrently
from tests.support.factories import OTHER_WORKER, WORKER, claimed_job, job_row, settle_reports
from tests.support.processes import WAIT_TIMEOUT
from tests.worker.support import unstarted_worker

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.repeat_on("postgres", "mysql")]

OUTAGE = OperationalError("the server has gone away")


@pytest.fixture
def make_execution(monkeypatch):
    """Return a function that claims a job for a handler, and returns its attempt, not yet started."""

    def make(handler):
        job = claimed_job(now=None, payload='{"args":[],"kwargs":{}}')
        task = BackWaveTask.unchecked(func=handler, job_name=job.name, takes_context=True)
        monkeypatch.setattr(registry, "resolve", {job.name: task}.get)
        switch = StopSwitch(lease_ends=60.0, clock=lambda: 0.0)
        return Execution(
            job, ResolvedHandler.for_name(job.name), SharedAttemptSettings(WORKER, "default"), switch, 0.0
        )

    return make


class TestAtomicBlock:
    def test_lost_lease_rolls_back_context_atomic_and_stops_the_handler(self, make_execution):
        reached = []

        def handler(context):
            with context.atomic():
                Entry.objects.create(key="charged")
            reached.append("after the block")

        execution = make_execution(handler)
        Job.objects.update(worker=OTHER_WORKER)

        report = execution.run()

        assert (reached, Entry.objects.count()) == ([], 0)
        assert execution.switch.reason is StopReason.LEASE_LOST
        assert settle_reports(report, now=None) == [SettleVerdict.STALE]

    def test_a_handler_that_swallows_a_failed_commit_has_not_succeeded(self, make_execution, monkeypatch):
        def handler(context):
            with monkeypatch.context() as patch, suppress(OperationalError):
                patch.setattr(connection, "commit", Mock(side_effect=OperationalError("the reply is lost")))
                with context.atomic():
                    Entry.objects.create(key="charged")
            return "all is well"

        execution = make_execution(handler)

        report = execution.run()

        assert isinstance(report.outcome, InDoubt)
        settle_reports(report, now=None)
        assert (job_row(execution.job).job_state, Entry.objects.count()) == (JobState.READY, 0)

    def test_context_once_after_context_atomic_raises_not_once(self, make_execution):
        refusals = []

        def handler(context):
            with context.atomic():
                pass
            try:
                with context.once("mail"):
                    pass
            except NotOnce as error:
                refusals.append(str(error))

        make_execution(handler).run()

        [refusal] = refusals
        assert "the job is completed already" in refusal

    def test_context_atomic_is_refused_in_an_async_handler(self, make_execution):
        async def handler(context):
            with context.atomic():
                pass

        outcome = asyncio.run(make_execution(handler).arun()).outcome

        assert "is a coroutine function, which no transaction can span" in outcome.error.message


def test_an_exception_whose_attributes_raise_is_a_failure_and_ends_no_thread(make_execution):
    class Opaque(Exception):
        @property
        def __cause__(self):
            raise RuntimeError("not for you")

    def handler(context):
        raise Opaque("declined")

    outcome = None
    with suppress(RuntimeError):  # pytest itself could not report an exception that is chained to it
        outcome = make_execution(handler).run().outcome

    assert isinstance(outcome, Failed)
    assert outcome.error.traceback == "<formatting the traceback raised RuntimeError>"


class TestReporter:
    @pytest.mark.parametrize("error", [OUTAGE, SystemExit(1)], ids=["outage", "exit"])
    def test_reporter_continues_after_a_callback_raises(self, caplog, error):
        reporter, following = Reporter(), Mock()
        reporter.start()

        reporter.put(Mock(side_effect=error))
        reporter.put(following)
        reporter.stop(WAIT_TIMEOUT)

        assert following.called
        assert "action=notify_failed" in caplog.text

    def test_database_error_in_a_receiver_is_logged_as_a_lost_signal(self, make_execution, caplog):
        def receiver(**_):
            raise OUTAGE

        reporter, execution = Reporter(), make_execution(lambda context: None)
        execution.run()
        reporter.start()
        task_started.connect(receiver)
        try:
            reporter.report_started(execution)
            reporter.stop(WAIT_TIMEOUT)
        finally:
            task_started.disconnect(receiver)

        assert "action=notify_failed error=OperationalError: a signal is lost" in caplog.text


def test_a_drain_that_cannot_be_checked_does_not_count_as_complete(monkeypatch, caplog):
    monkeypatch.setattr(poller, "find_job_left_by_worker_fault", Mock(side_effect=OUTAGE))
    with unstarted_worker(drain=True) as worker:
        reporter = worker._runtime.reporter
        reporter.start()
        worker._poller._verify_drain_complete()
        reporter.stop(WAIT_TIMEOUT)

    assert not worker._poller.is_drain_complete
    assert "action=drain_incomplete error=OperationalError" in caplog.text


def test_a_worker_that_cannot_delete_its_row_only_warns(monkeypatch, caplog):
    monkeypatch.setattr(heartbeat, "unregister_worker", Mock(side_effect=OUTAGE))
    with unstarted_worker() as worker:
        worker._runtime.exited.set()

        run_concurrently(worker._heartbeat.run)  # in a thread, because it replaces its connection

    assert "action=withdraw_failed error=OperationalError" in caplog.text


def test_holds_no_lease_is_true_only_if_the_database_confirms_it(monkeypatch):
    claimed_job(now=None)
    supervised = dead_workers.DeadWorkers(using="default", lease=60.0, jitter=float)

    def ask():
        assert not supervised.holds_no_lease(WORKER)
        assert supervised.holds_no_lease(OTHER_WORKER)
        monkeypatch.setattr(dead_workers, "has_unknown_leases", Mock(side_effect=OUTAGE))
        assert not supervised.holds_no_lease(OTHER_WORKER)

    run_concurrently(ask)  # in a thread, because it replaces its connection
