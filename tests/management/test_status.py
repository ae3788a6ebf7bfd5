"""``backwave_status``: what it shows, and when it ends with 1."""

from __future__ import annotations

import json
import re
from datetime import UTC, datetime, timedelta
from io import StringIO
from types import SimpleNamespace
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from django_backwave import operations
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.operate import pause as pause_store
from django_backwave.store.running.heartbeat import register_worker
from tests.support.factories import claimed_job, ready_job
from tests.support.processes import run_command

pytestmark = pytest.mark.django_db


def status(*arguments: str) -> tuple[str, str, int]:
    """Run the command; return what it printed, its complaints, and its exit code."""
    out, err, code = StringIO(), StringIO(), 0
    try:
        call_command("backwave_status", *arguments, stdout=out, stderr=err, no_color=True)
    except SystemExit as end:
        code = int(str(end.code))
    return out.getvalue(), err.getvalue(), code


def live_worker(**changes: Any) -> None:
    values: dict[str, Any] = {
        "name": "host:1:abc",
        "host": "host",
        "pid": 1,
        "started_at": datetime.now(UTC),
        "queues": None,
        "names": ["tests.app.jobs.add"],
        "concurrency": 10,
        "version": "0.1.0",
        "using": "default",
    }
    register_worker(**{**values, **changes})


def ended(state: JobState, **options: Any) -> Job:
    job = ready_job(now=None, **options)
    Job.objects.filter(pk=job.pk).update(state=state.value, finished_at=datetime.now(UTC))
    return job


def test_an_empty_database_has_nothing_to_show():
    out, err, code = status()

    assert out == "No jobs.\n\nNo worker is alive.\n"
    assert (err, code) == ("", 0)


def test_each_queue_is_one_line():
    ready_job(now=None, queue="mail")
    ready_job(now=None, queue="mail", run_after=datetime.now(UTC) + timedelta(hours=1))
    claimed_job(now=None, queue="reports")
    ended(JobState.DEAD_LETTERED, queue="mail")
    ended(JobState.SUCCEEDED, queue="mail")

    found = {one["queue"]: SimpleNamespace(**one) for one in json.loads(status("--json")[0])["queues"]}

    mail, reports = found["mail"], found["reports"]
    assert (mail.ready, mail.due, mail.running, mail.dead_lettered) == (2, 1, 0, 1)
    assert mail.oldest_due_age is not None
    assert mail.oldest_due_age >= 0
    assert (reports.ready, reports.due, reports.running, reports.oldest_due_age) == (0, 0, 1, None)
    lines = status()[0].splitlines()
    assert [line.split()[0] for line in lines[:3]] == ["queue", "mail", "reports"]


def test_queue_name_with_a_trailing_space_is_quoted():
    ready_job(now=None, queue="mail ")

    assert "'mail '" in status()[0]


def test_status_lists_unserved_queues_and_unknown_job_names():
    ready_job(now=None, queue="mail", name="shop.gone")
    live_worker(queues=["reports"])

    out, _, code = status()

    assert "No live worker serves the queue mail." in out
    assert "No live worker knows the job name shop.gone." in out
    assert "host:1:abc  reports" in out
    assert code == 0


def test_unserved_queue_is_also_listed_when_a_threshold_is_exceeded():
    """That is why it is late."""
    ready_job(now=datetime.now(UTC) - timedelta(hours=2), queue="mail")

    out, err, _ = status("--max-due-age", "60")

    assert "a job has been due" in err
    assert "No live worker serves the queue mail." in out


def test_paused_queue_is_listed_and_still_exceeds_max_due_age():
    ready_job(now=datetime.now(UTC) - timedelta(hours=2), queue="mail")
    operations.pause(queue="mail")
    pause_store.pause(pause_store.NAME, "shop.jobs.send", using="default")

    out, err, code = status("--max-due-age", "60")

    assert "The queue mail has been paused for" in out
    assert "The job name shop.jobs.send has been paused for" in out
    assert "Queue mail: a job has been due" in err
    assert code == 1
    found = json.loads(status("--json")[0])
    assert (found["paused_queues"], found["paused_names"]) == (["mail"], ["shop.jobs.send"])


def test_require_served_passes_with_a_worker_for_all_queues():
    ready_job(now=None, queue="mail", name="tests.app.jobs.add")
    live_worker()

    out, err, code = status("--require-served")

    assert "No live worker" not in out
    assert (err, code) == ("", 0)


def test_require_served_fails_if_the_only_worker_is_unresponsive():
    ready_job(now=None, queue="mail", name="tests.app.jobs.add")
    live_worker(now=datetime.now(UTC) - timedelta(minutes=5))

    _, err, code = status("--require-served")

    assert "No live worker serves the queue mail." in err
    assert "No live worker knows the job name tests.app.jobs.add." in err
    assert code == 1


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (["--max-due-age", "3600"], r"Queue mail: a job has been due for 72\d\d s\."),
        (["--max-due", "0"], r"Queue mail: jobs due: 1\."),
        (["--max-dead", "0"], r"Queue mail: jobs dead-lettered or quarantined: 1\."),
    ],
)
def test_exceeded_threshold_exits_with_code_1(arguments, told):
    ready_job(now=datetime.now(UTC) - timedelta(hours=2), queue="mail")
    ended(JobState.QUARANTINED, queue="mail")

    _, err, code = status(*arguments)

    assert re.search(told, err)
    assert code == 1


def test_status_within_all_thresholds_exits_with_code_0():
    ready_job(now=None, queue="mail")

    assert status("--max-due-age", "60", "--max-due", "1", "--max-dead", "0")[2] == 0


def test_json_output_has_queues_workers_and_problems():
    ready_job(now=None, queue="mail")
    live_worker()

    out, _, code = status("--json", "--max-due", "0")

    found = json.loads(out)
    assert found["queues"][0]["queue"] == "mail"
    assert found["workers"][0]["names"] == ["tests.app.jobs.add"]
    assert found["problems"] == ["Queue mail: jobs due: 1."]
    assert code == 1


def test_an_unknown_database_is_refused():
    with pytest.raises(
        CommandError, match="There is no database 'nope' in DATABASES; there are: default, other"
    ):
        call_command("backwave_status", database="nope")


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_non_ascii_queue_name_on_an_ascii_terminal_exits_with_code_0():
    ready_job(now=None, queue="größe")

    process = run_command("backwave_status", PYTHONIOENCODING="ascii")

    assert (process.code, process.lines) == (0, [])
