"""Real workers with Sentry's defaults: a job that is given up makes one event, and no other job makes any."""

import json
from collections import Counter

import pytest

from django_backwave.core.policy import Backoff
from django_backwave.core.states import JobState
from tests.contrib.support import sentry_events
from tests.monitoring.support import SECRET, exception_type, frames_with_secret
from tests.support import processes
from tests.support.factories import ready_job
from tests.worker.support import end_lease, wait_for_state

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite"), pytest.mark.django_db(transaction=True)]

WITHOUT_HOOK = {
    "DJANGO_SETTINGS_MODULE": "tests.contrib.sentry_settings",
    "BACKWAVE_TEST_MODULES": "tests.contrib.sentry_handlers",
    "BACKWAVE_TEST_GRACE": "0.01",
}
WITH_HOOK = WITHOUT_HOOK | {"BACKWAVE_TEST_AROUND": "django_backwave.contrib.sentry.around"}


def enqueue_job(name, how, max_attempts=1, **options):
    payload = json.dumps({"args": [how], "kwargs": {"secret": SECRET}})
    hour = Backoff(base=3600, cap=3600, jitter=0)
    return ready_job(now=None, name=name, payload=payload, max_attempts=max_attempts, backoff=hour, **options)


def run_jobs_and_collect_events(environment):
    """Return the exception of each job that was given up, and the worker's events."""
    given_up = {
        enqueue_job("sync", "raises"): "ValueError",
        enqueue_job("sync", "gives up", 5): "GiveUp",
        enqueue_job("sync", "is final", 5): "KeyError",
        enqueue_job("backoff", "raises", 5): "ValueError",
        enqueue_job("atomic", "raises"): "ValueError",
        enqueue_job("async", "raises"): "ValueError",
        enqueue_job("sync", "returns", 5): "InvalidOutput",
        enqueue_job("sync", "obeys", timeout_seconds=0.1): "Stopped",
        enqueue_job("async", "obeys", timeout_seconds=0.1): "CancelledError",
        enqueue_job("sync", "hangs", timeout_seconds=0.1): None,
    }
    retried = [enqueue_job("sync", "raises", 2), enqueue_job("sync", "hangs", 2, timeout_seconds=0.1)]
    unknown = enqueue_job("unknown", "")
    with processes.worker("--poll", "0.1", "--shutdown-timeout", "0.1", **environment) as process:
        for row in (*given_up, *retried):
            process.wait_for("action=attempt_ended", str(row.pk))
        process.wait_for("next=quarantined")
        last = enqueue_job("sync", "gives up")  # what is told before its line is complete
        process.wait_for("action=attempt_ended", str(last.pk))
        found = sentry_events(process)
    return {str(row.pk): kind for row, kind in (given_up | {unknown: None, last: "GiveUp"}).items()}, found


def test_each_kind_of_final_failure_creates_one_sentry_event():
    expected, found = run_jobs_and_collect_events(WITH_HOOK)
    got = Counter((event.get("tags", {}).get("backwave.job.id"), exception_type(event)) for event in found)

    # A busy machine may keep a handler from obeying in time, and then there is no exception.
    late = {id for id, kind in expected.items() if kind in ("Stopped", "CancelledError") and got[id, None]}
    assert got == Counter((expected | dict.fromkeys(late)).items())
    for event in found:
        if event["tags"]["backwave.outcome"] != "unroutable":
            assert event["tags"]["own"] == event["contexts"]["trace"]["trace_id"]
            assert event["transaction"] == f"run {event['tags']['backwave.job.name']}"
    assert not frames_with_secret(found)


def test_a_runner_reports_the_real_exception_and_its_worker_a_crash():
    enqueue_job("apart", "raises", 2)
    raised, died = enqueue_job("apart", "raises"), enqueue_job("apart", "dies")

    # Not with --drain: a worker that stops waits only a few seconds for what it has yet to report.
    with processes.worker("--concurrency", "1", **WITH_HOOK) as process:
        process.wait_for("action=attempt_ended", str(died.pk))
        found = sentry_events(process)

    got = [(event["tags"]["backwave.job.id"], exception_type(event)) for event in found]
    assert got == [(str(raised.pk), "ValueError"), (str(died.pk), "ProcessDied")]
    assert found[0]["exception"]["values"][0]["stacktrace"]["frames"][-1]["function"] == "apart"
    assert found[0]["tags"]["own"] == found[0]["contexts"]["trace"]["trace_id"]
    assert not frames_with_secret(found)


def test_without_the_hook_sentry_creates_no_events():
    _, found = run_jobs_and_collect_events(WITHOUT_HOOK)

    assert not found
    assert not frames_with_secret(found)


def test_the_worker_that_sweeps_reports_a_crash_on_the_last_try():
    last = enqueue_job("sync", "dies")
    processes.run_command("backwave_worker", **WITH_HOOK)
    end_lease(last)
    with processes.worker(**WITH_HOOK) as process:
        process.wait_for("action=lease_expired")

    assert [event["tags"]["backwave.job.id"] for event in sentry_events(process)] == [str(last.pk)]


def test_the_supervisor_reports_a_crash_on_the_last_try():
    last = enqueue_job("sync", "dies")
    with processes.running_command("backwave_worker", "--processes", "2", **WITH_HOOK) as process:
        wait_for_state(last, JobState.DEAD_LETTERED)
        process.wait_for("action=lease_expired")

    [event] = [event for event in sentry_events(process) if "action=child_" not in str(event.get("logentry"))]
    assert event["tags"]["backwave.job.id"] == str(last.pk)
    assert event["tags"]["backwave.outcome"] == "abandoned"
