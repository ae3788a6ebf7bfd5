"""Jobs for the tests of shards, and their router. Workers load it too."""

import logging
import os
import threading
from datetime import timedelta

from django_backwave import Snooze, current_shard, job, schedule
from tests.app.models import Entry


class Router:
    def db_for_write(self, model, **hints):
        return current_shard() if model._meta.app_label == "app" else None

    db_for_read = db_for_write


@job(atomic=True, max_attempts=20)
def pay(order):
    Entry.objects.create(key=f"paid:{order}", value=Entry.objects.get(key=f"order:{order}").value)
    return current_shard()


@job
def report_shard():
    found = []
    thread = threading.Thread(target=lambda: found.append(current_shard()))
    thread.start()
    thread.join()
    return found[0]


@job(process=True)
def report_shard_in_runner():
    logging.getLogger(__name__).warning("apart")
    return current_shard()


@job(atomic=True)
def forward_through_shards(*aliases):
    """Go on to each of these shards in turn."""
    Entry.objects.create(key=f"hop:{len(aliases)}")
    if aliases:
        forward_through_shards.using(outbox=current_shard(), database=aliases[0]).enqueue(*aliases[1:])


@job(takes_context=True, key="order:{order}", steps=["book", "approved"])
def fulfil(context, order):
    context.step("book", lambda: Entry.objects.create(key=f"booked:{order}").key, atomic=True)
    return context.receive("approved", timeout=timedelta(days=1))


@job
def save_entry(entry):
    entry.save()


@job
def snooze_for_a_second():
    raise Snooze(1)


@job
def tick(at):
    return at


if os.environ.get("BACKWAVE_TEST_TICKS"):
    schedule(tick, timedelta(seconds=1), occurrence="at", overlap=True, catch_up=100)
