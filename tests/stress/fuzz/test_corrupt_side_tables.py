"""Garbage by hand in every column of the tables beside the jobs: whoever reads them goes on."""

from __future__ import annotations

from contextlib import suppress
from io import StringIO

import pytest
from django.core.management import call_command
from django.urls import reverse

from django_backwave.core.states import JobState
from django_backwave.features.steps.store import events
from django_backwave.models import Action, Attempt, Event, Job, Mark, Pause, Tag, Worker
from django_backwave.store.claim.claim import claim, scan
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.maintenance.retention import prune, prune_workers
from django_backwave.store.operate.pause import read_pauses
from django_backwave.store.reads import lookups
from django_backwave.store.running import marks
from tests.admin.conftest import staff_client
from tests.stress.fuzz.corrupt_rows import (
    EARLIER,
    corrupt_literals_for,
    write_literal,
)
from tests.support.factories import OTHER_WORKER, WORKER, claimed_job, make_report, ready_job, settle_reports

pytestmark = [pytest.mark.slow, pytest.mark.django_db]

QUEUE = "others"


def make_row_factories(job):
    """Return what makes one row of each table; each call makes another."""
    numbers = iter(range(1, 10_000))
    at = EARLIER.isoformat()
    return {
        Attempt: lambda: Attempt.objects.create(
            job=job,
            number=100_000 + next(numbers),
            worker=OTHER_WORKER,
            started_at=at,
            finished_at=at,
            outcome="failed",
        ),
        Worker: lambda: Worker.objects.create(
            name=f"host:{next(numbers)}:x",
            host="host",
            pid=1,
            started_at=at,
            seen_at="9000-01-01T00:00:00Z",
            names=["shop.send"],
            concurrency=1,
            version="1",
        ),
        Pause: lambda: Pause.objects.create(kind="name", target=f"shop.paused_{next(numbers)}", at=at),
        Tag: lambda: Tag.objects.create(job=job, key="customer", value=str(next(numbers))),
        Action: lambda: Action.objects.create(
            at=at, actor="ann", verb="cancel", result="cancelled", job_id=job.pk, name=job.name
        ),
        Mark: lambda: Mark.objects.create(
            job=job, name=f"/mail:{next(numbers)}", kind="receive", attempt=1, begun_at=at, until=at
        ),
        Event: lambda: Event.objects.create(job=job, name="mail", value=1, sent_at=at, fresh=True),
    }


CASES = [
    (model, field.column)
    for model in (Attempt, Worker, Pause, Tag, Action, Mark, Event)
    for field in model._meta.concrete_fields
    if field.column not in ("id", "job_id")
]


@pytest.mark.parametrize(("model", "column"), CASES, ids=lambda each: getattr(each, "__name__", each))
def test_corrupt_rows_in_other_tables_do_not_break_reads_claims_or_pruning(model, column):
    job = ready_job(now=None, queue=QUEUE)
    make = make_row_factories(job)[model]
    [field] = [field for field in model._meta.concrete_fields if field.column == column]
    written = [write_literal(model, make().pk, column, literal) for literal in corrupt_literals_for(field)]
    assert any(written), "the database keeps all of these out: think of others"

    Job.objects.update(attempt=1)
    _exercise_read_paths(job)
    events.EventSweeper().sweep(using="default")
    claimed_job(worker=OTHER_WORKER, now=EARLIER)
    assert QUEUE in scan(None, using="default").due
    [key] = [job.key for job in expire(jitter=lambda: 0.5, using="default")]
    assert read_pauses(using="default") is not None
    prune_workers(using="default")
    [taken] = claim(ClaimRequest(QUEUE, 10, 10, 60.0), worker=WORKER, using="default").jobs
    for number in range(3):
        assert marks.mark_effect_begun(taken.key, f"mail {number}", worker=WORKER, using="default")
    settle_reports(make_report(taken), now=None)
    assert Job.objects.get(pk=job.pk).job_state is JobState.SUCCEEDED
    _exercise_read_paths(job)
    assert prune(keep_done=0.0, keep_dead=0.0, using="default") == 1
    assert key.job_id != job.pk


def _exercise_read_paths(job):
    """Let everybody read who reads for people."""
    for command, *options in (["backwave_status"], ["backwave_doctor"], ["backwave_prune", "--dry-run"]):
        with suppress(SystemExit):
            call_command(command, *options, stdout=StringIO(), stderr=StringIO())
    lookups.find_record(job.pk, using="default")
    client = staff_client(f"root{Job.objects.count()}{id(job)}{job.state}", superuser=True)
    models_ = ("job", "lease", "worker", "action", "pause")
    pages = [reverse(f"admin:django_backwave_{name}_changelist") for name in models_]
    pages.append(reverse("admin:django_backwave_job_change", args=[job.pk]))
    pages += [
        reverse("admin:django_backwave_worker_change", args=[worker])
        for worker in ("host:1:x", "host:2:x", "host:3:x")
    ]
    assert {page: code for page in pages if (code := client.get(page).status_code) not in (200, 302)} == {}


@pytest.mark.only_on("sqlite")  # the others keep out what is no id
@pytest.mark.parametrize(
    ("literal", "make"),
    [
        ("'none'", ready_job),
        ("5", claimed_job),
        ("x'ff'", ready_job),
        ("CAST(x'ff' AS TEXT)", claimed_job),
        ("'none'", claimed_job),
        ("5", ready_job),
        ("x'ff'", claimed_job),
        ("CAST(x'ff' AS TEXT)", ready_job),
    ],
)
def test_job_with_a_corrupt_id_gets_a_new_id_and_is_quarantined(literal, make):
    now = None if make is ready_job else EARLIER
    bad = make(now=now, queue=QUEUE, due_at=EARLIER) if make is ready_job else make(now=now)
    assert write_literal(Job, bad.pk if make is ready_job else bad.job_id, "id", literal)
    good = ready_job(now=None, queue=QUEUE)
    _exercise_read_paths(good)

    expire(jitter=lambda: 0.5, using="default")
    jobs = claim(ClaimRequest(QUEUE, 10, 10, 60.0), worker=WORKER, using="default").jobs

    assert [job.job_id for job in jobs] == [good.pk]
    other = Job.objects.exclude(pk=good.pk).get()
    assert other.job_state is JobState.QUARANTINED
    assert other.cause.startswith("Could not be read, and was replaced: id (")
