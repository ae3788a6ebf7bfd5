"""OpenTelemetry and Sentry follow the same rules, with their real SDKs."""

import logging
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import NamedTuple
from unittest.mock import Mock

import pytest
import sentry_sdk
from django.db import connection
from opentelemetry import propagate
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.consts import DEFAULT_OPTIONS
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.serializer import serialize

from django_backwave import GiveUp, Snooze, StepFailed, enqueue_many, job
from django_backwave.amqp import Message, publish
from django_backwave.contrib import opentelemetry
from django_backwave.core.bridge import Outbound
from django_backwave.core.outcome import Succeeded
from django_backwave.exceptions import InvalidArguments
from django_backwave.models import Job
from django_backwave.operations import cancel
from django_backwave.store.common.quarantine import quarantine_unreadable_jobs
from django_backwave.testing import receive, run_jobs
from tests.amqp.support import Delivery, broker_errors, make_delivery, payments, send_pending_messages  # noqa: F401
from tests.monitoring.support import SECRET, exception_type, frames_with_secret, tally_totals
from tests.support.factories import new_job
from tests.support.processes import wait_until
from tests.worker.overrides import FREQUENT_TALLY_WRITES
from tests.worker.support import enqueue, worker

pytestmark = pytest.mark.django_db

#: A consumer ends any transaction that is open.
commits = pytest.mark.django_db(transaction=True)

DSN = "https://key@o1.ingest.sentry.invalid/1"
TRACE = "ab" * 16
VISITOR = {
    "traceparent": f"00-{TRACE}-{'cd' * 8}-01",
    "sentry-trace": f"{TRACE}-{'cd' * 8}-1",
    "baggage": f"sentry-release={'x' * 3000},b={'x' * 3000}",
    "tracestate": ",".join(f"vendor{number}={'x' * 250}" for number in range(30)),
}


@job(takes_context=True)
def plain(context, first=None):
    if first and context.attempt == 1:
        raise {"fail": KeyError(), "snooze": Snooze(5)}[first]


@job(max_attempts=1)
def last_try(secret):
    raise KeyError


@job
async def async_handler():
    pass


@job(takes_context=True, steps=["ship", "pause"], give_up_on=(KeyError,))
def compensates(context, meant=False, secret=None):
    def ship():
        raise GiveUp("sold out") if meant else KeyError()

    with suppress(StepFailed):
        context.step("ship", ship)
    context.sleep("pause", 5)


class TracedRun(NamedTuple):
    joined: bool = True
    linked: bool = True
    error: str | None = None


class OpenTelemetry:
    def __init__(self, monkeypatch):
        provider, self.exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
        provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        monkeypatch.setattr(opentelemetry, "_tracer", provider.get_tracer("tests"))

    def request(self):
        return opentelemetry._tracer.start_as_current_span("request", propagate.extract(VISITOR))

    def runs(self):
        return [
            TracedRun(
                f"{span.context.trace_id:x}" == TRACE,
                bool(span.links),
                None if span.status.is_ok else span.attributes["error.type"],
            )
            for span in self.exporter.get_finished_spans()
            if span.name.startswith("run ")
        ]


class Sentry(sentry_sdk.Transport):
    """Collects what the SDK sends. Its organisation is number 1."""

    def __init__(self, monkeypatch, **options):
        super().__init__(DEFAULT_OPTIONS | {"dsn": DSN})
        self.spans, self.events = [], []
        client = sentry_sdk.Client(
            dsn=DSN,
            transport=self,
            traces_sample_rate=1.0,
            default_integrations=False,
            integrations=[LoggingIntegration(event_level=logging.ERROR), DedupeIntegration()],
            **options,
        )
        monkeypatch.setattr(sentry_sdk.Scope.get_global_scope(), "client", client)

    def capture_envelope(self, envelope):
        for item in envelope.items:
            sent = item.payload.json
            if item.type == "event":
                self.events.append(sent)
            elif item.type == "span":
                for span in sent["items"]:
                    data = {name: each["value"] for name, each in span["attributes"].items()}
                    self.spans.append(span | {"data": data})

    @contextmanager
    def request(self):
        headers = VISITOR | {"baggage": f"sentry-org_id=1,{VISITOR['baggage']}"}
        with sentry_sdk.isolation_scope():
            sentry_sdk.continue_trace(headers)
            with sentry_sdk.traces.start_span(name="request"):
                yield

    def runs(self):
        sentry_sdk.get_client().close()
        return [
            TracedRun(
                span["trace_id"] == TRACE,
                bool(span.get("links")),
                None if span["status"] == "ok" else span["data"]["error.type"],
            )
            for span in sorted(self.spans, key=lambda span: span["start_timestamp"])
            if span["name"].startswith("run ")
        ]


def strict(monkeypatch):
    return Sentry(monkeypatch, strict_trace_continuation=True)


KINDS = [OpenTelemetry, Sentry, strict]


@pytest.fixture(autouse=True)
def close_sentry_client(monkeypatch):
    """An open client's threads go on drawing random numbers, and Hypothesis fails later tests for that."""
    yield
    sentry_sdk.get_client().close()


@pytest.fixture
def start_tracing(monkeypatch, settings):
    def start(kind):
        settings.BACKWAVE = tracing_hook_settings("opentelemetry" if kind is OpenTelemetry else "sentry")
        return kind(monkeypatch)

    return start


def tracing_hook_settings(library):
    module = f"django_backwave.contrib.{library}"
    return {"ON_ENQUEUE": [f"{module}.on_enqueue"], "AROUND": [f"{module}.around"]}


CASES = {
    "plain": (plain.enqueue, 0, [TracedRun()]),
    "coroutine": (async_handler.enqueue, 0, [TracedRun()]),
    "retry": (lambda: plain.enqueue("fail"), 0, [TracedRun(error="KeyError"), TracedRun(joined=False)]),
    "snooze": (lambda: plain.enqueue("snooze"), 0, [TracedRun(), TracedRun()]),
    "caught step": (compensates.enqueue, 0, [TracedRun(error="KeyError"), TracedRun()]),
    "step gives up": (lambda: compensates.enqueue(meant=True), 0, [TracedRun(), TracedRun()]),
    "much later": (plain.enqueue, 600, [TracedRun(joined=False)]),
    "many": (lambda: enqueue_many(plain, [((), {})] * 2), 0, [TracedRun(joined=False)] * 2),
    "no headers": (lambda: (plain.enqueue(), Job.objects.update(headers=None)), 0, [TracedRun(False, False)]),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("kind", KINDS)
def test_job_span_continues_or_links_to_the_request_trace(kind, case, start_tracing, clock):
    library, (make, wait, expected) = start_tracing(kind), CASES[case]
    with library.request():
        make()
    for seconds in (wait or 1, 60):
        clock.advance(seconds=seconds)
        run_jobs(raise_errors=False)

    assert library.runs() == expected
    assert "xxx" not in str(Job.objects.first().headers)


def test_a_step_whose_failure_is_caught_makes_one_event(start_tracing, clock):
    sentry = start_tracing(Sentry)
    failed = compensates.enqueue(secret=SECRET)
    compensates.enqueue(meant=True)
    run_jobs(until=timedelta(hours=1), raise_errors=False)

    [event] = sentry.events
    assert (exception_type(event), event["tags"]["backwave.job.id"]) == ("KeyError", failed.id)
    assert event["tags"]["backwave.outcome"] == "step_failed"
    assert not frames_with_secret(sentry.events)


@pytest.mark.parametrize(
    ("kind", "broken"),
    [
        (OpenTelemetry, "django_backwave.contrib.opentelemetry._propagator.inject"),
        (Sentry, "sentry_sdk.get_traceparent"),
    ],
)
def test_tracing_error_does_not_fail_the_enqueue(kind, broken, start_tracing, monkeypatch, caplog):
    start_tracing(kind)
    monkeypatch.setattr(broken, Mock(side_effect=RuntimeError))
    plain.enqueue()
    assert not Job.objects.get().headers
    assert "action=trace_failed" in caplog.text


@pytest.mark.parametrize(
    ("kind", "broken"),
    [
        (OpenTelemetry, "django_backwave.contrib.opentelemetry._propagator.extract"),
        (OpenTelemetry, "opentelemetry.sdk.trace.Span.record_exception"),
        (OpenTelemetry, "opentelemetry.sdk.trace.Span.end"),
        (Sentry, "sentry_sdk.isolation_scope"),
        (Sentry, "sentry_sdk.traces.Span.__enter__"),
        (Sentry, "sentry_sdk.traces.Span.__exit__"),
        (Sentry, "sentry_sdk.capture_exception"),
    ],
)
def test_an_error_of_tracing_changes_no_outcome(kind, broken, start_tracing, monkeypatch, caplog):
    rows = plain.enqueue(), async_handler.enqueue(), last_try.enqueue(SECRET)
    start_tracing(kind)
    monkeypatch.setattr(broken, Mock(side_effect=RuntimeError))
    run_jobs(raise_errors=False)

    assert [Job.objects.get(pk=row.id).cause for row in rows] == ["", "", "KeyError"]
    assert "action=trace_failed" in caplog.text


# Events. Those of real workers are in test_sentry_events.py.


@job(takes_context=True, max_attempts=1)
def overtaken(context, how):
    if how == "cancel":
        cancel([context.job_id])
    else:
        Job.objects.update(worker="another")
    raise KeyError


@pytest.mark.parametrize("how", ["cancel", "stale", "snooze", "fail"])
def test_a_job_that_is_not_given_up_makes_no_event(how, start_tracing):
    library = start_tracing(Sentry)
    (overtaken if how in ("cancel", "stale") else plain).enqueue(how)
    assert len(run_jobs(raise_errors=False)) == 1
    assert library.events == []


@pytest.mark.parametrize("kind", KINDS[1:])
def test_the_event_is_in_the_trace_of_the_request(kind, start_tracing):
    library = start_tracing(kind)
    with library.request():
        last_try.enqueue(SECRET)
    run_jobs(raise_errors=False)
    logging.getLogger("django.tasks").error("of another backend")

    event, other = library.events
    assert event["contexts"]["trace"]["trace_id"] == TRACE
    assert other["logger"] == "django.tasks"


@job(max_attempts=1)
def shares_its_error(captures):
    try:
        return loading.result()
    except OSError:
        if captures:
            sentry_sdk.capture_exception()
        raise


@pytest.mark.parametrize("captures", [False, True])
def test_jobs_that_raise_one_and_the_same_exception_make_an_event_each(start_tracing, captures):
    global loading
    library, loading = start_tracing(Sentry), Future()
    loading.set_exception(OSError("no model"))
    ids = [shares_its_error.enqueue(captures).id for _ in range(3)]
    run_jobs(raise_errors=False)

    assert [event["tags"]["backwave.job.id"] for event in library.events] == ids


@pytest.mark.only_on("sqlite")
def test_a_row_that_cannot_be_read_makes_one_event(start_tracing):
    library = start_tracing(Sentry)
    plain.enqueue()
    with connection.cursor() as cursor:
        cursor.execute(f"UPDATE {Job._meta.db_table} SET due_at = 'never'")  # noqa: S608
    quarantine_unreadable_jobs(using="default")
    assert [event["tags"]["backwave.outcome"] for event in library.events] == ["unreadable"]


@job(max_attempts=1)
def reports(secret):
    sentry_sdk.capture_message("from within, so our frames still run")
    return [secret, object()]


@pytest.mark.parametrize("around", [[], tracing_hook_settings("opentelemetry")["AROUND"]])
@commits
def test_sentry_events_leak_no_job_arguments_without_the_sentry_hook(
    around,
    monkeypatch,
    settings,
    payments,  # noqa: F811
    broker_errors,  # noqa: F811
):
    library = Sentry(monkeypatch, attach_stacktrace=True)
    settings.BACKWAVE = {"AROUND": around}
    monkeypatch.setattr("sentry_sdk.scope.global_event_processors", [])
    payments.declare(max_attempts=1)
    payments.then[1] = lambda: (sentry_sdk.capture_message("from within"), 1 / 0)
    payments.apply(make_delivery(1, secret=SECRET))
    broker_errors["refused"] = GiveUp("no")
    publish("", "refused", {"secret": SECRET}), reports.enqueue(SECRET)
    run_jobs(raise_errors=False)

    assert {exception_type(event) for event in library.events} == {
        None,
        "ZeroDivisionError",
        "GiveUp",
        "InvalidOutput",
    }
    assert not frames_with_secret(library.events)


@job
def enqueues_badly(secret):
    try:
        plain.enqueue([secret, object()])
    except InvalidArguments:
        sentry_sdk.capture_exception()


def test_project_captured_event_leaks_no_job_arguments_with_the_sentry_hook(start_tracing):
    library = start_tracing(Sentry)
    enqueues_badly.enqueue(SECRET), run_jobs()
    assert len(library.events) == 1
    assert not frames_with_secret(library.events)


def test_internal_records_omit_arguments_from_repr_and_sentry_serialization():
    records = [new_job(payload=SECRET), Outbound("id", "", "key", SECRET), Succeeded(SECRET)]
    assert SECRET not in f"{records} {serialize({'extra': {'records': records}})}"


# Messages.


def make_traced_delivery(organisation=1):
    baggage = f"sentry-org_id={organisation},b=xxx" if organisation else "b=xxx"
    return Delivery(Message(id="a", raw=b'{"number": 1}', headers=VISITOR | {"baggage": baggage}))


@pytest.mark.parametrize("sequence", [None, "one"])
@pytest.mark.parametrize("kind", KINDS)
def test_trace_propagates_through_published_and_received_messages(kind, sequence, start_tracing, payments):  # noqa: F811
    library = start_tracing(kind)
    with library.request():
        publish("", "payments", {"number": 1}, sequence=sequence)
    [out] = send_pending_messages()
    receive("payments", out.body, headers=out.headers)

    assert library.runs() == [TracedRun(), TracedRun()]
    assert "xxx" not in str(out.headers)


@pytest.mark.parametrize("kind", KINDS)
@commits
def test_a_senders_baggage_stays_out_of_what_its_handler_enqueues(kind, start_tracing, payments):  # noqa: F811
    library = start_tracing(kind)
    payments.then[1] = lambda: (plain.enqueue(), publish("", "on", {}))
    payments.apply(make_traced_delivery())
    assert "xxx" not in str(list(Job.objects.values("headers")))
    run_jobs()
    assert library.runs() == [TracedRun()] * 3


@pytest.mark.parametrize("organisation", [1, 2, None])
@commits
def test_strict_trace_continuation_accepts_only_messages_of_our_organisation(
    organisation,
    start_tracing,
    payments,  # noqa: F811
):
    library = start_tracing(strict)
    payments.fail(1), payments.apply(make_traced_delivery(organisation)), payments.then.clear(), run_jobs()
    assert [run.joined for run in library.runs()] == [organisation == 1] * 2


@pytest.mark.parametrize("error", [KeyError, partial(GiveUp, "no")])
@commits
def test_a_message_that_is_given_up_makes_one_event_in_all(error, start_tracing, payments):  # noqa: F811
    def fail():
        raise error()

    library = start_tracing(Sentry)
    payments.declare(max_attempts=1)
    payments.then[1] = fail
    payments.apply(make_traced_delivery())
    assert library.events == []
    run_jobs(raise_errors=False)
    assert [event["contexts"]["trace"]["trace_id"] for event in library.events] == [TRACE]


@pytest.mark.slow
@pytest.mark.only_on("sqlite")
@pytest.mark.django_db(transaction=True)
def test_handlers_make_spans_and_the_worker_itself_makes_none():
    around = " ".join(
        tracing_hook_settings("opentelemetry")["AROUND"] + tracing_hook_settings("sentry")["AROUND"]
    )
    enqueue("entry_exists", "key"), enqueue("fail", "no", max_attempts=1)
    with worker(
        BACKWAVE_TEST_MODULES="tests.monitoring.statement_tracing",
        overrides=FREQUENT_TALLY_WRITES,
        BACKWAVE_TEST_AROUND=around,
    ) as process:
        wait_until(lambda: tally_totals().total() == 2)
        process.wait_for("next=dead-lettered")
        for library in ("otel", "sentry"):
            process.wait_for(f"span {library} thread=backwave-", "SELECT")
    for thread in ("poller", "heartbeat", "scheduler", "tally-writer"):
        assert not process.lines_with(f"thread=backwave-{thread}")
    assert process.lines_with("event ") == ["event run tests.worker.handlers.fail\n"]
