"""The tracing example works as it is printed, whatever a visitor sends."""

from __future__ import annotations

import sys
from types import ModuleType
from unittest.mock import Mock

import pytest
from opentelemetry import context, propagate, trace

from django_backwave.client import hooks
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.api import returning
from tests.docs.blocks import DOCS, blocks

pytestmark = pytest.mark.django_db

TRACE = "ab" * 16
VISITOR = {
    "traceparent": f"00-{TRACE}-{'cd' * 8}-01",
    "baggage": f"a={'x' * 3000},b={'x' * 3000}",
    "tracestate": ",".join(f"vendor{number}={'x' * 250}" for number in range(30)),
}


@pytest.fixture
def example(monkeypatch, settings):
    """Give the example's module, within the trace of a visitor's request."""
    [code] = [block.code for block in blocks(DOCS / "signals.md") if "# shop/tracing.py" in block.code]
    module = ModuleType("tracing")
    exec(code, vars(module))  # noqa: S102 - our own page
    monkeypatch.setitem(sys.modules, "tracing", module)
    settings.BACKWAVE = {"ON_ENQUEUE": ["tracing.headers"], "AROUND": ["tracing.traced"]}
    token = context.attach(propagate.extract(VISITOR))
    yield module
    context.detach(token)
    hooks._resolved.cache_clear()


def test_the_job_gets_the_trace_and_nothing_else(example, monkeypatch):
    monkeypatch.setattr(
        returning, "work", lambda: f"{trace.get_current_span().get_span_context().trace_id:x}"
    )
    returning.plain.enqueue()

    assert Job.objects.get().headers == {"traceparent": VISITOR["traceparent"]}
    assert run_jobs()[0].result.output == TRACE


def test_an_error_of_tracing_refuses_no_enqueue(example, caplog):
    example.propagator.inject = Mock(side_effect=RuntimeError("broken"))
    returning.plain.enqueue()

    assert not Job.objects.get().headers
    assert "The job gets no trace." in caplog.text
