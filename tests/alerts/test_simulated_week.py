"""A healthy week sends no digest. Each incident sends one that names its cause, and one all-clear."""

import re
from contextlib import contextmanager
from datetime import timedelta
from unittest import mock

import pytest
from django.db import connections

from django_backwave import JobState, enqueue_many, operations
from django_backwave.amqp import publish
from django_backwave.exceptions import BrokerUnavailable
from django_backwave.models import Alert, Job
from django_backwave.store import tally
from tests.alerts import simulated_shop as jobs
from tests.amqp.support import broker_errors  # noqa: F401
from tests.docs.code_blocks import DOCS
from tests.features.schedules.support import declare_task_schedule
from tests.monitoring.support import OVERVIEW_URL

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True, databases=["default", "other"])]


@pytest.fixture
def shop(inbox):
    declare_task_schedule(jobs.sync, "@hourly")
    return jobs.Shop(inbox)


def enqueue_jobs(task, count):
    enqueue_many(task, [((), {})] * count)


# The reminder comes back on the fourth day. The later days repeat the second.
@pytest.mark.parametrize("days", [4, 7])
def test_a_healthy_week_sends_nothing(shop, admin_client, days):
    def look(real=shop.look):
        real()
        # A look stores all that the overview would show, also what is too brief for a digest.
        assert (shop.digests, Alert.objects.get().findings) == ([], "{}")

    shop.look, live = look, shop.live
    jobs.reminder.enqueue()
    for day in range(days):
        # To save time, a step stands for several jobs of the batch.
        step = 20 if day else 2
        enqueue_jobs(jobs.letter, 120 // step), enqueue_jobs(jobs.call, 10)
        jobs.upload.enqueue("ada"), jobs.upload.enqueue("ada"), jobs.upload.enqueue("bob")
        jobs.archive.enqueue()  # its strict worker sends all letters first
        enqueue_jobs(jobs.migration, 2), jobs.index.enqueue()
        shop.work()
        jobs.index.enqueue()  # it waits for the one that runs
        live(60, step=step)
        shop.work(), shop.look()
        assert "All is well" in admin_client.get(OVERVIEW_URL).text
        live(60, step=step)
        enqueue_jobs(jobs.flaky, 12), jobs.order.enqueue()
        live(4, step=2)
        shop.start()
        operations.pause(queue="mail"), enqueue_jobs(jobs.mail, 3)
        live(30, step=10)
        operations.resume(queue="mail")
        live(26, step=13)
        live(21 * 60, step=420 if day else 180)
        tally.roll_up(using="default")

    assert set(Job.objects.exclude(name=jobs.sync.job_name).values_list("state", flat=True)) == {
        JobState.SUCCEEDED
    }
    assert (shop.minute, Job.objects.filter(attempt=2).count()) == (days * 24 * 60, days * 12 + 1)


@contextmanager
def kill_all_workers(shop, _):
    jobs.upload.enqueue("ada")
    shop.live(1)
    shop.workers = {}
    yield
    Job.objects.filter(name=jobs.upload.job_name).delete()
    shop.start()


@contextmanager
def unserved(shop, _):
    worker = shop.workers.pop("newsletter")
    enqueue_jobs(jobs.letter, 2)
    yield
    shop.workers["newsletter"] = worker


@contextmanager
def hanging_handler(shop, task):
    shop.blocked.add(task.job_name)
    yield
    shop.blocked.clear()


def hang_handler(shop, _):
    jobs.upload.enqueue("ada")
    return hanging_handler(shop, jobs.upload)


def hang_limited_handler(shop, _):
    jobs.upload.enqueue("ada"), jobs.upload.enqueue("ada")
    return hanging_handler(shop, jobs.upload)


def block_all_slots(shop, _):
    enqueue_jobs(jobs.order, 3)
    return hanging_handler(shop, jobs.order)


def block_most_slots(shop, _):
    jobs.catalog.enqueue()
    shop.work()
    enqueue_jobs(jobs.letter.using(queue_name="catalog"), 12)
    return hanging_handler(shop, jobs.letter)


@contextmanager
def hang_handler_with_replacement(shop, _):
    jobs.index.enqueue()
    shop.work()
    jobs.index.enqueue()
    with hanging_handler(shop, jobs.index):
        yield


@contextmanager
def fail_parent_job(shop, _):
    parent = jobs.charge.enqueue()
    jobs.mail.using(after=[parent]).enqueue()
    yield
    operations.discard([parent.id], done=True)


@contextmanager
def overload_workers(shop, _):
    """Twenty jobs come each minute, and one is done at each step. Only the stream's start is enqueued."""
    for minute in range(2):
        enqueue_jobs(jobs.letter.using(run_after=shop.clock.now + timedelta(minutes=minute)), 20)
    yield
    Job.objects.filter(name=jobs.letter.job_name, state=JobState.READY).delete()


def hang_scheduled_job(shop, _):
    declare_task_schedule(jobs.poll, "* * * * *", name="often")
    shop.start()
    return hanging_handler(shop, jobs.poll)


@contextmanager
def leave_queue_paused(shop, _):
    operations.pause(queue="sync")
    yield
    operations.resume(queue="sync")


@contextmanager
def make_rabbitmq_unreachable(shop, request):
    errors = request.getfixturevalue("broker_errors")
    errors["paid"] = BrokerUnavailable("it is away")
    publish("orders", "paid", 1)
    yield
    errors.clear()


@contextmanager
def make_shard_unreachable(shop, request):
    request.getfixturevalue("settings").BACKWAVE |= {"SHARDS": ["other"]}
    with mock.patch.dict(connections.settings["other"], NAME="/missing/shard"):
        yield
    shop.workers["shard"] = jobs.Worker(shop.clock, None, 1, blocked=set(), using="other")


#: By their rows in docs/alerts.md: what happens, its rule, and a part of the digest's text.
INCIDENTS = {
    "A job fails permanently": (fail_parent_job, "given-up", "GiveUp. Jobs that wait because of it: 1."),
    "All workers are dead": (kill_all_workers, "no-worker", "No worker is alive"),
    "No worker serves a queue": (unserved, "unserved", "serves the queue newsletter"),
    "All slots are blocked": (block_all_slots, "late", "(week.order) has run longest"),
    "Most slots are blocked, and the rest make progress": (
        block_most_slots,
        "late",
        "(week.letter) has run longest",
    ),
    "Jobs come faster than workers do them": (overload_workers, "late", "The queue newsletter is late"),
    "A handler hangs, and no job waits for it": (hang_handler, "no-progress", "(week.upload)"),
    "A handler hangs, and jobs wait for its limit": (
        hang_limited_handler,
        "behind-limit",
        "limit week.upload",
    ),
    "A handler hangs, and its replacement waits": (
        hang_handler_with_replacement,
        "behind-key",
        "of week.index",
    ),
    "A schedule's job hangs": (hang_scheduled_job, "schedule-blocked", "The schedule often"),
    "A pause is forgotten": (leave_queue_paused, "paused", "The queue sync has been paused"),
    "RabbitMQ is away": (make_rabbitmq_unreachable, "unsent", "RabbitMQ"),
    "A shard is away": (make_shard_unreachable, "database-away", "Database other"),
}

#: The minutes of those that have no row, because few projects can meet them.
UNLISTED = {"RabbitMQ is away": 5, "A shard is away": 2}


def documented_alert_delays():
    """Return the minutes within which the docs say that each incident is told."""
    rows = re.findall(r"^\| (.*?) \| `.*?` \| (\d+) min", (DOCS / "alerts.md").read_text(), re.MULTILINE)
    return {name: int(minutes) for name, minutes in rows}


@pytest.mark.parametrize("name", INCIDENTS)
def test_an_incident_sends_one_digest_and_one_all_clear(shop, name, request):
    def business():
        jobs.order.enqueue(), jobs.mail.enqueue()

    (incident, rule, text), within = INCIDENTS[name], (documented_alert_delays() | UNLISTED)[name]
    shop.live(2, each_step=business)
    with incident(shop, request):
        began, quiet = shop.minute, max(0, within - 6)
        if quiet:
            shop.live(quiet, step=quiet // 4, each_step=business)
        shop.live(within - (shop.minute - began) + 3, each_step=business)
        shop.live(4 * 60, step=120, each_step=business)  # for what follows from it to pass every threshold
    shop.live(8, each_step=business)

    [(minute, digest), (_, all_clear)] = shop.digests
    assert [(each.rule, each.state) for each in digest.problems] == [(rule, "new")]
    assert text in digest.text
    assert within - 3 <= minute - began <= within
    assert all_clear.is_all_clear
    assert [(each.key, each.state) for each in all_clear.problems] == [(digest.problems[0].key, "resolved")]


def test_the_docs_list_these_incidents():
    assert [*documented_alert_delays(), *UNLISTED] == list(INCIDENTS)
