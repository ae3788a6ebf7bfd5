"""Rows written by hand with garbage in every column of every table: all who read them go on.

The usual rounds meet every column of every table.
With more than the usual BACKWAVE_FUZZ_CASES, as in `make fuzz`, every reader meets every value
in every column.
"""

from __future__ import annotations

import math
import signal
from contextlib import suppress
from datetime import timedelta
from io import StringIO
from random import Random
from unittest.mock import Mock
from uuid import UUID

import pytest
from django.contrib import admin
from django.contrib.admin.utils import quote
from django.core.management import call_command
from django.db import connection, models
from django.urls import reverse

from django_backwave import Limit, job, schedules
from django_backwave.amqp import publish
from django_backwave.core.driver.maintenance_timer import MAINTENANCE_TASKS
from django_backwave.core.states import JobState
from django_backwave.features.schedules.declared import declared_schedules
from django_backwave.features.schedules.due_schedules import SchedulePoller
from django_backwave.management.status import collect_status
from django_backwave.models import Job, Key, Latch, Lease, Operation, Outgoing, Place, Schedule, Tally
from django_backwave.models import Limit as LimitRow
from django_backwave.models.fields import InstantField
from django_backwave.models.readable import skipping_unreadable
from django_backwave.monitoring.doctor import CheckLimits
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.store import tally
from django_backwave.store.claim.claim import claim, scan
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.maintenance.expire import expire, expire_waiting
from django_backwave.store.maintenance.retention import count_prunable
from django_backwave.testing import inline_worker, run_jobs
from django_backwave.views import monitoring
from tests.admin.conftest import staff_client
from tests.kept import story
from tests.kept.handlers import step
from tests.kept.rows import MODELS
from tests.monitoring.support import TOKEN, add_to_tally, clear_caches, scrape_metrics
from tests.stress.fuzz.cases import CASES, SEED
from tests.stress.fuzz.corrupt_rows import (
    EARLIER,
    FLOATS,
    INSTANTS,
    NUMBERS,
    PAYLOADS,
    TEXTS,
    VENDOR_LITERALS,
    write_literal,
)
from tests.support.factories import OTHER_WORKER, WORKER, claimed_job, make_report, ready_job, settle_reports
from tests.support.processes import read_journal, wait_until
from tests.worker import support
from tests.worker.support import make_maintenance

pytestmark = pytest.mark.slow

QUEUE = "garbage"
SUCCEEDED = JobState.SUCCEEDED.value

THRESHOLDS = {"max_due_age": 0, "max_dead": 0, "require_served": True}

EXHAUSTIVE = CASES > 800

#: So many rounds are one lap, which meets every column once. No column has more values than there are laps.
LAP, LAPS = 8, 25 if EXHAUSTIVE else 1


#: What is written into each kind of field, the narrower kind first, and the name of the vendor's own.
KINDS = {
    InstantField: (INSTANTS, "instants"),
    models.UUIDField: (["''", "'0194e5c0000070008000000000000001'"], "texts"),
    models.FloatField: (FLOATS, "floats"),
    models.BooleanField: (["TRUE", "FALSE", "7"], "numbers"),
    models.SmallIntegerField: (["-32768", "-1", "0", "7", "32767"], "numbers"),
    models.BigIntegerField: (["-1", "0", "9223372036854775807"], "numbers"),
    models.IntegerField: (NUMBERS, "numbers"),
    models.TextField: ([*PAYLOADS, "'{}'", "'[[]]'"], "payload"),
    models.CharField: (TEXTS, "texts"),
}

#: A job whose id is garbage has a test of its own in `test_corrupt_side_tables.py`.
JOB_FIELDS = [field for field in Job._meta.concrete_fields if not field.primary_key]


def corrupt_literals_for(field):
    """Return literals for a column of the database of this run."""
    target = getattr(field, "target_field", field)
    values, own = next(each for kind, each in KINDS.items() if isinstance(target, kind))
    return [*values, *VENDOR_LITERALS[connection.vendor].get(own, ()), *["NULL"] * field.null]


def get_job_id(job):
    return job.pk if isinstance(job, Job) else job.job_id


def create_overdue_job():
    """Return a job that has been due for long."""
    return ready_job(now=None, queue=QUEUE, due_at=EARLIER)


def create_job_with_expired_lease():
    """Return a job whose lease has lapsed long ago."""
    return claimed_job(worker=OTHER_WORKER, now=EARLIER)


def create_finished_job():
    """Return a job that has ended long ago."""
    return ready_job(state=JobState.SUCCEEDED.value, finished_at=EARLIER)


def admin_page_url(model, view, *args):
    return reverse(f"admin:django_backwave_{model._meta.model_name}_{view}", args=map(quote, args))


def assert_pages_load(pages):
    client = staff_client("root", superuser=True)
    assert {each: code for each in pages if (code := client.get(each).status_code) not in (200, 302)} == {}


# The jobs' table, column by column, with a row for each value.


@pytest.mark.django_db
@pytest.mark.parametrize("field", JOB_FIELDS, ids=lambda field: field.column)
def test_corrupt_job_column_does_not_break_claims_sweeps_or_pages(field):
    """Claims find the good job behind, and sweeps, reads and pages do not fail of garbage."""
    rows = [
        (get_job_id(make()), value)
        for value in corrupt_literals_for(field)
        for make in (create_overdue_job, create_job_with_expired_lease, create_finished_job)
    ]
    bad = [job_id for job_id, value in rows if write_literal(Job, job_id, field.column, value)]
    good = ready_job(now=None, queue=QUEUE)
    assert bad, "the database keeps all of these out: think of others"

    pages = [admin_page_url(Job, "changelist")]
    if EXHAUSTIVE:
        pages += [
            admin_page_url(Lease, "changelist"),
            *(f"{pages[0]}?state={state.label}" for state in JobState),
        ]
    shown = bad if EXHAUSTIVE else Random(f"{SEED} {field.column}").sample(bad, 1)
    assert_pages_load(pages + [admin_page_url(Job, "change", job_id) for job_id in shown])

    assert QUEUE in scan(None, using="default").due
    ran = []
    while jobs := claim(ClaimRequest(QUEUE, 10, 10, 60.0), worker=WORKER, using="default").jobs:
        ran += [job.job_id for job in jobs]
        settle_reports(*map(make_report, jobs), now=None)
    assert good.pk in ran
    assert Job.objects.values_list("state", flat=True).get(pk=good.pk) == SUCCEEDED

    assert {each.key.job_id for each in expire(jitter=lambda: 0.5, using="default")} <= dict(rows).keys()
    expire_waiting(using="default")
    with skipping_unreadable():
        collect_status(Metrics("default"))
    count_prunable(keep_done=1.0, keep_dead=1.0, using="default")
    if EXHAUSTIVE:
        run_all_checks(known=[], limits=CheckLimits(), using="default")


@pytest.mark.django_db
@pytest.mark.only_on("sqlite")
@pytest.mark.parametrize("column", ["queue", "lane"])
def test_a_child_with_unreadable_text_does_not_block_its_parents_outcome(column):
    parent = step.enqueue("parent")
    damaged, sibling = (step.using(after=parent).enqueue(label) for label in ("damaged", "sibling"))
    assert write_literal(Job, UUID(damaged.id), column, NO_TEXT)

    assert [run.result.id for run in run_jobs()] == [parent.id, sibling.id]


# All tables at once, in rows that are in use.


@job(limit=Limit("beside-garbage", at_once=1))
def limited():
    pass


def corrupt_random_rows(number):
    """Write a round's garbage into each table, and return the rows that it went to."""
    random, spoilt = Random(f"{SEED} {number}"), []
    for model in MODELS:
        # A high id would use up the table's numbers, and MySQL does not roll that back.
        fields = [field for field in model._meta.concrete_fields if not isinstance(field, models.AutoField)]
        pks = list(model.objects.order_by("pk").values_list("pk", flat=True))
        assert pks, f"Give {model.__name__} a row in tests/kept/story.py."
        # Enough for a lap to meet every column. Half of the rows stay sound, and lead readers to the others.
        count = max(math.ceil(len(fields) / LAP), len(pks) // 2)
        for turn in range(number * count, (number + 1) * count):
            lap, column = divmod(turn, len(fields))
            field, pk = fields[column], random.choice(pks)
            values = corrupt_literals_for(field)
            value = values[(lap + Random(f"{SEED} {field}").randrange(1000)) % len(values)]
            if write_literal(model, pk, field.column, value):
                print(f"{field} of {pk} = {value[:50]}")  # noqa: T201 - pytest shows it with a failure
                spoilt.append((model, pk))
    return spoilt


def fill_tables(clock):
    story.write_rows(clock)
    LimitRow.objects.exclude(pk__startswith="kept-").delete()  # those of other tests' handlers


NO_TEXT, HIGHEST = "CAST(x'ff' AS TEXT)", "9223372036854775807"

#: Values that each could stop the work of others. A database refuses those that are for another one.
WORST = [
    (Job, {"key": "receipt:7"}, "queue", NO_TEXT),
    (Job, {"key": "receipt:8"}, "due_at", "'-infinity'"),
    (Job, {"key": "receipt:8"}, "unroutable_since", "'-infinity'"),
    (Job, {"state": JobState.DEAD_LETTERED.value}, "queue", NO_TEXT),
    (Key, {"key": "schedule:code:kept-hourly"}, "queue", "' '"),
    (Key, {"key": "schedule:stored:kept-report"}, "name", NO_TEXT),
    (Key, {"key": "sequence:article:7"}, "settled_as", "-1"),
    (Latch, {"if_failed": "cancel"}, "child_id", NO_TEXT),
    (LimitRow, {"key": "kept-crm"}, "each", "7"),
    (LimitRow, {"key": "kept-crm/tenant:1"}, "takes", HIGHEST),
    (Operation, {}, "id", NO_TEXT),
    (Outgoing, {}, "sequence", NO_TEXT),
    (Place, {"gate": "kept-crm/tenant:2"}, "fence", HIGHEST),
    (Schedule, {"id": "code:kept-hourly"}, "changed_by", NO_TEXT),
    (Schedule, {"id": "stored:kept-report"}, "overlap", "7"),
    (Tally, {"outcome": "failed"}, "count", HIGHEST),
    (Tally, {"outcome": "succeeded"}, "name", NO_TEXT),
]


def write_worst_case_values():
    return [
        (model, pk)
        for model, where, column, value in WORST
        for pk in model.objects.filter(**where).values_list("pk", flat=True)
        if write_literal(model, pk, column, value)
    ]


@pytest.mark.django_db
@pytest.mark.parametrize("number", ["worst", *range(LAP * LAPS)])
def test_jobs_and_monitoring_work_with_corrupt_rows_in_every_table(number, clock, monkeypatch, settings):
    settings.BACKWAVE = {"METRICS_TOKEN": TOKEN}
    fill_tables(clock)
    spoilt = write_worst_case_values() if number == "worst" else corrupt_random_rows(number)

    exercise_admin_and_commands(spoilt)

    # Unlike a worker, run_jobs() reads each job again for its caller.
    monkeypatch.setattr(inline_worker, "_load_job_result", Mock(return_value=Mock(task=step)))
    first = limited.enqueue()
    last = step.using(after=first, key="good").enqueue("good")
    publish("shop", "good", {}, sequence="good")
    schedules.put("good", step, story.HOUR, args=["good schedule"])
    clock.advance(hours=1)
    exercise_worker_operations()

    last.refresh()
    assert last.state is JobState.SUCCEEDED
    assert not Outgoing.objects.filter(sequence="good").exists()
    assert Job.objects.filter(output="good schedule").exists()
    clear_caches()
    monitoring._get_collector.cache_clear()
    assert "The database does not answer." not in monitoring.find_problems(THRESHOLDS)
    assert scrape_metrics()["up default"] == 1
    clock.advance(days=400)
    run_maintenance_tasks()


def exercise_admin_and_commands(spoilt):
    clear_caches()
    listed = [model for model in (*MODELS, Lease) if admin.site.is_registered(model)]
    pages = [
        "/admin/django_backwave/",
        "/backwave/metrics",
        *(admin_page_url(model, "changelist") for model in listed),
    ]
    assert_pages_load(
        pages + [admin_page_url(model, "change", pk) for model, pk in spoilt if model in listed]
    )
    monitoring.find_problems(THRESHOLDS)  # until a worker has met an unreadable job, it may say "no answer"

    asked = [["backwave_why", str(pk)] for model, pk in spoilt if model is Job][:3]
    for command in (["backwave_status"], ["backwave_doctor"], ["backwave_prune", "--dry-run"], *asked):
        with suppress(SystemExit):
            call_command(*command, stdout=StringIO(), stderr=StringIO())


def exercise_worker_operations():
    timetable = SchedulePoller(declared_schedules(), using="default")
    assert any(timetable.poll().next_due_in != 0 for _ in range(20)), "the schedules never come to rest"
    assert len(run_jobs(limit=100, raise_errors=False)) < 100
    add_to_tally(1, "OSError", name=step.job_name)
    tally.roll_up(using="default")
    run_maintenance_tasks()


def run_maintenance_tasks():
    worker = make_maintenance(keep_done=86_400.0, keep_dead=86_400.0, keep_received=86_400.0)
    for chore in MAINTENANCE_TASKS:
        worker.run_batch(chore)


# And a real worker, with all of them at once.


@pytest.mark.django_db(transaction=True)
def test_worker_survives_corrupt_rows_and_runs_the_valid_jobs(tmp_path, clock):
    fill_tables(clock)
    corrupt_random_rows(0)
    file = tmp_path / "journal"
    for field in JOB_FIELDS:
        values = corrupt_literals_for(field)
        for value in values if EXHAUSTIVE else Random(f"{SEED} {field.column}").sample(values, 2):
            job = support.enqueue("write_to_journal", file, f"{field.column} {value[:20]}", due_at=EARLIER)
            write_literal(Job, job.pk, field.column, value)
            held = claimed_job(
                worker=OTHER_WORKER, now=EARLIER, name="tests.worker.handlers.write_to_journal"
            )
            write_literal(Job, held.job_id, field.column, value)
    good = support.enqueue_many("write_to_journal", [(file, f"good {number}") for number in range(20)])

    options = ("--poll", "0.1", "--shutdown-timeout", "1", "--exclude-queue", "messages")
    with support.worker(*options, BACKWAVE_TEST_MODULES="tests.kept.handlers") as process:
        done = Job.objects.filter(pk__in=good, state=SUCCEEDED)
        lapsed = Lease.objects.expired(EARLIER + timedelta(days=1))
        wait_until(lambda: len(done.all()) == len(good) and not lapsed.exists(), what=process)
        process.send(signal.SIGTERM)
        assert process.wait(60) == 0, process

    ran = sorted(line for line in read_journal(file) if line.startswith("good"))
    assert ran == sorted(f"good {number}" for number in range(20))
    assert set(Job.objects.filter(pk__in=good).values_list("state", "failures")) == {(SUCCEEDED, 0)}
    # MariaDB ends deadlocks of its own making; the worker just tries again.
    assert process.lines_with("action=database_trouble") == process.lines_with(
        "action=database_trouble", "Deadlock"
    )
