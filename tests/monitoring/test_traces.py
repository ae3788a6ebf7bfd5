"""OpenTelemetry and Sentry follow the same rules, with their real SDKs."""

from typing import NamedTuple
from unittest.mock import Mock

import pytest
import sentry_sdk
from opentelemetry import propagate
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from django_backwave import Snooze, enqueue_many, job
from django_backwave.contrib import opentelemetry
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.monitoring.support import sums
from tests.processes import wait_until
from tests.worker.support import enqueue, worker

pytestmark = pytest.mark.django_db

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


@job
async def coroutine():
    pass


class Run(NamedTuple):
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
            Run(
                f"{span.context.trace_id:x}" == TRACE,
                bool(span.links),
                None if span.status.is_ok else span.attributes["error.type"],
            )
            for span in self.exporter.get_finished_spans()
            if span.name.startswith(f"run {__name__}")
        ]


class Sentry(sentry_sdk.Transport):
    def __init__(self, monkeypatch):
        super().__init__()
        self.spans = []
        client = sentry_sdk.Client(transport=self, traces_sample_rate=1.0, default_integrations=False)
        monkeypatch.setattr(sentry_sdk.get_global_scope(), "client", client)

    def capture_envelope(self, envelope):
        self.spans += [
            span for item in envelope.items if item.type == "span" for span in item.payload.json["items"]
        ]

    def request(self):
        sentry_sdk.continue_trace(VISITOR)
        return sentry_sdk.start_span(name="request")

    def runs(self):
        sentry_sdk.get_client().close()
        return [
            Run(
                span["trace_id"] == TRACE,
                bool(span.get("links")),
                None if span["status"] == "ok" else span["attributes"]["error.type"]["value"],
            )
            for span in sorted(self.spans, key=lambda span: span["start_timestamp"])
            if span["name"].startswith(f"run {__name__}")
        ]


def hooks(library):
    module = f"django_backwave.contrib.{library}"
    return {"ON_ENQUEUE": [f"{module}.on_enqueue"], "AROUND": [f"{module}.around"]}


CASES = {
    "plain": (plain.enqueue, 0, [Run()]),
    "coroutine": (coroutine.enqueue, 0, [Run()]),
    "retry": (lambda: plain.enqueue("fail"), 0, [Run(error="KeyError"), Run(joined=False)]),
    "snooze": (lambda: plain.enqueue("snooze"), 0, [Run(), Run()]),
    "much later": (plain.enqueue, 600, [Run(joined=False)]),
    "many": (lambda: enqueue_many(plain, [((), {})] * 2), 0, [Run(joined=False)] * 2),
    "no headers": (lambda: (plain.enqueue(), Job.objects.update(headers=None)), 0, [Run(False, False)]),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("kind", [OpenTelemetry, Sentry])
def test_a_run_joins_the_request_or_links_to_it(kind, case, monkeypatch, settings, clock):
    library, (make, wait, expected) = kind(monkeypatch), CASES[case]
    settings.BACKWAVE = hooks(kind.__name__.lower())
    with library.request():
        make()
    for seconds in (wait or 1, 60):
        clock.advance(seconds=seconds)
        run_jobs(raise_errors=False)

    assert library.runs() == expected
    assert "xxx" not in str(Job.objects.first().headers)


def test_an_error_of_tracing_refuses_no_enqueue(settings, monkeypatch, caplog):
    settings.BACKWAVE = hooks("opentelemetry")
    monkeypatch.setattr(opentelemetry._propagator, "inject", Mock(side_effect=RuntimeError))
    plain.enqueue()
    assert not Job.objects.get().headers
    assert "action=trace_failed" in caplog.text


@pytest.mark.process
@pytest.mark.only_on("sqlite")
@pytest.mark.django_db(transaction=True)
def test_handlers_make_spans_and_the_worker_itself_makes_none():
    around = " ".join(hooks("opentelemetry")["AROUND"] + hooks("sentry")["AROUND"])
    enqueue("look_up", "key"), enqueue("fail", "no", max_attempts=1)
    with worker(
        BACKWAVE_TEST_MODULES="tests.monitoring.traced tests.monitoring.hurried", BACKWAVE_TEST_AROUND=around
    ) as process:
        wait_until(lambda: sums().total() == 2)
        process.wait_for("next=dead-lettered")
        for library in ("otel", "sentry"):
            process.wait_for(f"span {library} thread=backwave-", "SELECT")
    for thread in ("pump", "heart", "timekeeper", "bookkeeper"):
        assert not process.said(f"thread=backwave-{thread}")
    assert process.said("event ") == ["event run tests.worker.handlers.fail\n"]
