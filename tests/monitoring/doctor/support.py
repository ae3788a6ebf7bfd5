"""Runs `backwave_doctor`, and registers a worker for it to find."""

from __future__ import annotations

from datetime import UTC, datetime
from io import StringIO

from django.core.management import call_command

from django_backwave.store.running.heartbeat import register_worker

JOB_NAME = "tests.app.jobs.add"


def run_doctor(*arguments: str) -> tuple[str, int]:
    """Run the command; return what it printed, and its exit code."""
    out, code = StringIO(), 0
    try:
        call_command("backwave_doctor", *arguments, stdout=out, no_color=True)
    except SystemExit as end:
        code = int(str(end.code))
    return out.getvalue(), code


def register_live_worker() -> None:
    register_worker(
        name="host:1:a", host="host", pid=1, started_at=datetime.now(UTC), queues=None, names=[JOB_NAME],
        concurrency=1, version="1", using="default",
    )  # fmt: skip
