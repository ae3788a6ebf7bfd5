"""Tasks under the Celery integrations of Sentry and OpenTelemetry."""

import json
from collections import Counter, defaultdict
from datetime import timedelta

import pytest
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from django_backwave.core.celery import BEAT_JOB
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.contrib.support import sentry_events
from tests.monitoring.support import exception_type
from tests.support import processes
from tests.support.factories import ready_job
from tests.worker.support import reload_job


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_sentry_has_one_event_for_each_task_that_fails_unexpectedly(tasks, pool):
    failing = {
        tasks.fail.delay(): "KeyError",
        tasks.flaky.delay(1, max_retries=0): "MaxRetriesExceededError",
        tasks.books.delay("failed", "fail"): "ValueError",
        # Sentry's integration sees none of these.
        tasks.unprepared.delay(): "LookupError",
        tasks.unstorable.delay(): "EncodeError",
        tasks.raises.delay("reject"): "Reject",
        tasks.raises.delay("bare retry"): "GiveUp",
        tasks.note.apply_async(["refused"], serializer="pickle"): "ContentDisallowed",
    }
    if pool == "prefork":
        failing[tasks.dies.delay("lost")] = "WorkerLostError"
        failing[tasks.sleeps.apply_async(["hard"], time_limit=1)] = "TimeLimitExceeded"
    else:
        failing[tasks.raises.delay("exit")] = "WorkerLostError"
    quiet = [tasks.expected.delay(), tasks.flaky.delay(1), tasks.raises.delay("ignore")]
    jobs = {task: str(job) for task, job in Job.objects.values_list("tags__value", "pk")}

    settings = {"DJANGO_SETTINGS_MODULE": "tests.contrib.celery.sentry_settings"}
    with processes.worker("--poll", "0.05", "-c", "1", "-P", pool, **settings) as process:
        for sent in (*failing, quiet[0]):
            process.wait_for("action=attempt_ended", jobs[sent.id], "next=dead-lettered")
        processes.wait_until(quiet[1].successful)
        found = sentry_events(process)

    got = Counter((each.get("tags", {}).get("backwave.job.id"), exception_type(each)) for each in found)
    assert got == Counter((jobs[sent.id], kind) for sent, kind in failing.items())
    assert Job.objects.count() == len(jobs)  # Sentry's headers don't make a retry another job


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("celery_folder")
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_beat_entries_check_in_with_sentry_and_leave_nothing_to_the_next_job(pool):
    for entry in ("report", "broken"):
        ready_job(now=None, name=BEAT_JOB, payload=json.dumps({"args": [entry], "kwargs": {}}))
    next_job = ready_job(now=None, name="describe_leftovers")

    settings = {"DJANGO_SETTINGS_MODULE": "tests.contrib.celery.sentry_cron_settings"}
    process = processes.run_command("backwave_worker", "--drain", "-c", "1", "-P", pool, **settings)

    check_ins = defaultdict(list)
    for each in sentry_events(process):
        check_ins[each["monitor_slug"], each["check_in_id"]].append(each["status"])
    assert sorted((slug, statuses) for (slug, _), statuses in check_ins.items()) == [
        ("broken", ["in_progress", "error"]),
        ("report", ["in_progress", "ok"]),
    ], process
    leftovers = reload_job(next_job).output
    beat_traces = {each["contexts"]["trace"]["trace_id"] for each in sentry_events(process)}
    assert leftovers["trace"].partition("-")[0] not in beat_traces
    assert leftovers["headers"] == {"colour": "red"}


@pytest.mark.django_db
def test_opentelemetry_follows_a_task_through_its_retry_and_its_chain(tasks):
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    CeleryInstrumentor().instrument(tracer_provider=provider)
    try:
        (tasks.flaky.s(1) | tasks.fail.s()).delay()
        run_jobs(until=timedelta(minutes=1), raise_errors=False)
    finally:
        CeleryInstrumentor().uninstrument()

    spans = exporter.get_finished_spans()
    runs = [
        (each.name, each.status.is_ok, len(each.events)) for each in spans if each.name.startswith("run/")
    ]
    assert runs == [("run/flaky", True, 0), ("run/flaky", True, 0), ("run/fail", False, 1)]
    assert len({each.context.trace_id for each in spans}) == 1
    assert Job.objects.filter(name="flaky").count() == 1
