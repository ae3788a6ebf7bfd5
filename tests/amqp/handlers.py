"""Loaded by consumers and workers. Each effect is a new row, so that a second one shows."""

import os
import signal
from pathlib import Path
from uuid import uuid4

from django.db import connection

from django_backwave import job
from django_backwave.amqp import current_link, on_message
from django_backwave.amqp.consuming import applier
from tests.app.models import Entry
from tests.support.processes import wait_until
from tests.worker.leaking_handlers import leave_a_loop

kept = []

applier.LOG_BLOCKED_AFTER_SECONDS = float(
    os.environ.get("BACKWAVE_TEST_BLOCKED_AFTER", applier.LOG_BLOCKED_AFTER_SECONDS)
)


@on_message(
    "payments",
    using="default",
    max_attempts=2,
    timeout=float(os.environ.get("BACKWAVE_TEST_TIMEOUT", 600)),
    batch=int(os.environ.get("BACKWAVE_TEST_BATCH", 1)),
)
def book(message):
    Entry.objects.create(key=uuid4().hex, value=message.body["number"])
    match message.body:
        case {"then": "fail"}:
            raise ValueError("no such account")
        case {"then": "kill"}:
            os.kill(os.getpid(), signal.SIGKILL)
        case {"then": "leave a loop"}:
            leave_a_loop()
        case {"then": "grow"}:
            kept.append(b"x" * 300 * 2**20)
        case {"then": "wander"}:
            os.chdir("/")
        case {"show": setting}:
            with connection.cursor() as cursor:
                cursor.execute("SELECT current_setting(%s)", [setting])
                Entry.objects.create(key=setting, value=cursor.fetchone()[0])
        case {"hold": folder}:
            Path(folder, "started").touch()
            wait_until(Path(folder, "go").exists)


@job(name="bridge.link_in_a_fork")
def link_in_a_fork():
    """Return whether the worker has a real link, and whether a child of it has."""

    def is_real():
        return type(current_link.get_link()) is not current_link.Link

    if (child := os.fork()) == 0:
        os._exit(is_real())
    return [is_real(), bool(os.waitpid(child, 0)[1])]
