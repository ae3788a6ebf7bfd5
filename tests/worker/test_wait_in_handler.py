"""A handler that waits for another job stops at its own job's cancel or timeout."""

import signal

import pytest

from django_backwave import JobHandle, JobState, Stopped
from django_backwave.client.stop_switch import StopSwitch, handler_switch
from django_backwave.core.protocol import StopReason
from django_backwave.store.operate.actions import cancel
from django_backwave.store.operate.change_jobs import run_now
from tests.support.processes import read_journal, wait_until
from tests.worker.overrides import LONG_TIMEOUTS
from tests.worker.support import enqueue, reload_job, wait_for_state, worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), pytest.mark.repeat_on("postgres")]

HANDLERS = ["wait_for_job", "wait_for_job_in_a_runner", "wait_for_job_from_async"]


@pytest.fixture
def journal(tmp_path):
    return tmp_path / "journal"


@pytest.fixture
def awaited(journal):
    return enqueue("write_to_journal", journal, "done", due_in=3600)


@pytest.mark.parametrize("handler", HANDLERS)
def test_cancel_ends_the_wait(journal, awaited, handler):
    waiting = enqueue(handler, journal, str(awaited.pk))

    with worker("--poll", "0.1", "--lease", "5"):
        wait_until(lambda: read_journal(journal))
        cancel([waiting.pk], using="default")
        wait_until(lambda: read_journal(journal) == ["waiting", "stopped: CANCEL"])
        wait_for_state(waiting, JobState.CANCELLED)

    assert reload_job(awaited).job_state is JobState.READY


@pytest.mark.parametrize("notices_by", ["raise_if_stopped", "cancel_requested", "wait"])
def test_handler_that_has_noticed_its_cancel_may_wait_in_its_cleanup(journal, awaited, notices_by):
    cleaning = enqueue("wait_for_job_in_cleanup", journal, str(awaited.pk), notices_by)

    with worker("--poll", "0.1", "--lease", "5"):
        wait_until(lambda: read_journal(journal))
        cancel([cleaning.pk], using="default")
        wait_until(lambda: reload_job(cleaning).finished_at)

    assert read_journal(journal) == ["working", "has waited"]


def test_timeout_ends_the_wait_and_frees_the_slot(journal, awaited):
    waiting = enqueue("wait_for_job", journal, str(awaited.pk), timeout_seconds=1, max_attempts=1)

    with worker("--concurrency", "1", overrides=LONG_TIMEOUTS):
        wait_until(lambda: read_journal(journal) == ["waiting", "stopped: TIMEOUT"])
        wait_for_state(enqueue("write_to_journal", journal, "next"), JobState.SUCCEEDED)

    assert "TimedOut" in reload_job(waiting).cause


def test_shutdown_lets_the_wait_finish(journal, awaited):
    waiting = enqueue("wait_for_job", journal, str(awaited.pk))

    with worker("--shutdown-timeout", "0", BACKWAVE_TEST_STOP_GRACE="60") as stopping:
        wait_until(lambda: read_journal(journal))
        stopping.send(signal.SIGTERM)
        stopping.wait_for("action=worker_stopping")
        with worker():
            run_now([awaited.pk], using="default")
            assert wait_for_state(waiting, JobState.SUCCEEDED).output == "done"

    assert read_journal(journal) == ["waiting", "done"]


def test_stop_counts_as_an_interruption_that_the_handler_has_not_chosen(awaited):
    """Otherwise a lapsed lease would hand back a job that must not start again (G22)."""
    switch = StopSwitch(lease_ends=0.0, clock=lambda: 1.0)
    switch.request_stop(StopReason.TIMEOUT)
    handler_switch.set(switch)

    with pytest.raises(Stopped) as stopped:
        JobHandle(id=str(awaited.pk), queue="default", name=awaited.name).wait(timeout=3600)

    assert stopped.value.reason is StopReason.LEASE_LOST
    assert switch.has_interrupted
