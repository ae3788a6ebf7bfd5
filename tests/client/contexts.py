"""Builds a handler's context without a worker or a database."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from uuid import UUID

from django_backwave.client.context import JobContext
from django_backwave.client.notes import AttemptAnnotations
from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.work import Claimed
from tests.api import handlers
from tests.support.factories import build_claimed

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)


class ManualClock:
    """A monotonic clock that stands still until it is told otherwise."""

    now = 100.0

    def __call__(self) -> float:
        return self.now


def make_stop_switch(clock: ManualClock, lease: float = 60.0) -> StopSwitch:
    return StopSwitch(lease_ends=clock.now + lease, clock=clock)


def make_claimed_job(**changes) -> Claimed:
    values = {
        "job_id": UUID(int=7),
        "name": "send-receipt",
        "queue": "mail",
        "priority": 3,
        "payload": '{"args":[7],"kwargs":{"copy":true}}',
        "attempt": 4,
        "failures": 2,
        "max_attempts": 5,
        "backoff_base": 1.0,
        "backoff_cap": 9.0,
        "backoff_jitter": 0.2,
        "due_at": NOW,
        "enqueued_at": NOW - timedelta(hours=1),
        "claimed_at": NOW,
    }
    return build_claimed(**values | changes)


def make_context(
    clock: ManualClock | None = None, annotations: AttemptAnnotations | None = None, **changes
) -> JobContext:
    return JobContext(
        claimed=make_claimed_job(**changes),
        task=handlers.send_receipt,
        worker="host:1:a",
        switch=make_stop_switch(clock or ManualClock()),
        atomic=nullcontext,
        once=nullcontext,
        annotations=annotations,
    )
