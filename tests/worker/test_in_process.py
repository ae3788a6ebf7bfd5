"""`call_command("backwave_worker", "--drain")` in a project's own tests leaves nothing behind."""

from __future__ import annotations

import threading

import pytest
from django.core.management import call_command
from django.db.backends.signals import connection_created

from django_backwave import JobState
from django_backwave.models import Job
from tests.app.models import Entry
from tests.client import returning_handlers
from tests.support.processes import wait_until

pytestmark = pytest.mark.repeat_on("postgres", "mysql")


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("jobs", [0, 5])
def test_drain_via_call_command_leaks_no_threads_or_connections(monkeypatch, caplog, jobs):
    caplog.set_level("INFO", "django_backwave")  # or the command would set it, for all tests to come
    monkeypatch.setattr(returning_handlers, "work", Entry.objects.count)
    for handler in [returning_handlers.plain, returning_handlers.in_threads] * jobs:
        handler.enqueue()
    before, opened = set(threading.enumerate()), []

    def note(connection, **_):
        opened.append(connection)

    connection_created.connect(note)
    try:
        call_command("backwave_worker", "--drain")
    finally:
        connection_created.disconnect(note)

    assert opened
    assert [each for each in opened if each.connection is not None] == []
    assert Job.objects.filter(state=JobState.SUCCEEDED).count() == 2 * jobs
    wait_until(lambda: set(threading.enumerate()) <= before, what=threading.enumerate)
