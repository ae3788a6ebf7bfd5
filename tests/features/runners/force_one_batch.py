"""Makes a worker put all its prefetched jobs into one batch, and notes each batch's size in `batches`.

BACKWAVE_TEST_BATCH_WITHIN   seconds after which followers are taken back
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from types import SimpleNamespace

from django_backwave import Snooze, job
from django_backwave.core.driver import driver, prefetch
from django_backwave.features.runners import batch_tickets, batches
from django_backwave.features.runners.parent_execution import ParentExecution
from django_backwave.worker.running import slots
from tests.app.models import Entry
from tests.support.processes import append_line, wait_until

FOLDER = Path(os.environ["BACKWAVE_TEST_FOLDER_OF"])

prefetch.START_WITHIN_SECONDS = driver.MAX_PREFETCH_WAIT_SECONDS = 10_000.0
slots.RESERVATION_DIVISOR = 1
batches.RESERVATION_SECONDS = float(os.environ.get("BACKWAVE_TEST_BATCH_WITHIN", "600"))

_send, _take, _submit = ParentExecution.send, batch_tickets.take_start_ticket, slots.Slots.submit
_may_follow = batches._can_join_batch


def _send_and_record_batch_size(self, runner, followers):
    append_line(FOLDER / "batches", str(1 + len(followers)))
    return _send(self, runner, followers)


def _submit_and_record_job_ids(self, *executions):
    _submit(self, *executions)
    for each in executions:
        append_line(FOLDER / "submitted", str(each.job.job_id))


def _take_ticket_and_exit(descriptor):
    _take(descriptor)
    os._exit(4)


def _can_join_batch_ignoring_lease(first, runner, other):
    """A heartbeat during a claim leaves the newer jobs with the earlier lease end, which splits a batch."""
    return _may_follow(SimpleNamespace(switch=SimpleNamespace(lease_ends=0.0)), runner, other)


ParentExecution.send, slots.Slots.submit = _send_and_record_batch_size, _submit_and_record_job_ids
batches._can_join_batch = _can_join_batch_ignoring_lease


@job(process=True, takes_context=True)
def perform_action(context, name, what=""):  # noqa: C901 - a flat table
    append_line(FOLDER / "starts", name)
    match what:
        case "wait":
            wait_until(lambda: context.raise_if_stopped() or (FOLDER / name).exists())
        case "hang":
            time.sleep(600)
        case "fail":
            raise KeyError(name)
        case "snooze":
            raise Snooze(5000)
        case "tag":
            context.tag("seen", name)
        case "progress":
            context.progress(1, 2, name)
        case "commit":
            with context.atomic() as done:
                done.output = Entry.objects.create(key=name).key
            return None
        case "die":
            os._exit(3)
        case "die with the next ticket":
            batch_tickets.take_start_ticket = _take_ticket_and_exit
        case "nothing":
            return None
    return name


@job(takes_context=True)
def perform_action_in_thread(context, name, what=""):
    return perform_action.func(context, name, what)
