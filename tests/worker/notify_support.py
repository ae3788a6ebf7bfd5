"""A real worker that depends on notifications."""

from __future__ import annotations

from contextlib import contextmanager

from tests.support import processes


@contextmanager
def notified_worker(*arguments, **environment):
    """Run a worker that, when idle, looks for jobs after minutes only: what it does at once, it was told."""
    with processes.worker(
        "--poll", "900", *arguments, DJANGO_SETTINGS_MODULE="tests.worker.notify_settings", **environment
    ) as process:
        yield process
