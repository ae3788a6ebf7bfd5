"""Queues on the command line, and the status of very full ones."""

import json
import os
from contextlib import suppress
from datetime import UTC, datetime
from io import StringIO

import pytest
from django.core.management import CommandError, call_command

from django_backwave import JobState
from django_backwave.management import arguments
from django_backwave.management.commands import backwave_status
from django_backwave.models import Job, Key, Worker
from tests.api.handlers import echo
from tests.support.factories import ready_job
from tests.support.processes import wait_until
from tests.worker.support import enqueue, reload_job, run_worker, wait_for_state, worker

pytestmark = pytest.mark.django_db
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)


def command_output(*arguments):
    out = StringIO()
    with suppress(SystemExit):
        call_command(*arguments, stdout=out, stderr=out)
    return out.getvalue()


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("typed", ["", "x" * 101])
@pytest.mark.parametrize("line", ["worker --queue", "worker --exclude-queue", "prune --queue"])
def test_empty_or_overlong_queue_name_is_rejected(line, typed, monkeypatch):
    monkeypatch.setattr(
        "django_backwave.management.commands.backwave_worker.log_to_console", lambda *_, **__: None
    )
    with pytest.raises(CommandError, match="needs queue names of 1 to 100 characters"):
        call_command(*f"backwave_{line}".split(), typed)


@pytest.mark.parametrize(
    ("typed", "meant", "warnings"),
    [
        (["mail,default"], ("mail", "default", "mail,default"), []),
        (["eu,us"], ("eu", "us", "eu,us"), []),
        ([" mail"], ("mail", " mail"), []),
        (["", "mail"], ("mail",), ["unusable_queue"]),
        (["mail,"], ("mail", "mail,"), ["unusable_queue"]),
        ([","], (",",), ["unusable_queue"]),
    ],
)
def test_comma_separated_queue_option_also_selects_the_literal_name(typed, meant, warnings, caplog):
    for queue in ("mail", "default", "eu,us"):
        ready_job(queue=queue)

    assert (
        arguments.resolve_queue_names(arguments.validate_queue_option(typed, "--queue"), "default") == meant
    )
    assert [line.split()[0].removeprefix("action=") for line in caplog.messages] == warnings


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_worker_normalizes_queue_options_and_warns_about_misspellings():
    jobs = [
        enqueue("write_to_journal", os.devnull, "", queue=queue)
        for queue in ("mail", "default", "eu,us", "parcels")
    ]

    process = run_worker("--drain", "--queue", "“mail”, default", "--queue", "eu,us", "--queue", "Parcels")

    assert [reload_job(job).state for job in jobs] == [JobState.SUCCEEDED] * 3 + [JobState.READY]
    assert process.lines_with("action=worker_started", " queues=mail,default,eu,us,Parcels ")
    [warning] = process.lines_with("action=unknown_name")
    assert "value=Parcels: did you mean 'parcels'?" in warning


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_an_excluded_queue_is_left_alone_and_counts_as_unserved():
    before = enqueue("write_to_journal", os.devnull, "", queue="reports")
    assert run_worker("--drain", "--exclude-queue", "reports").code == 0

    with worker("--exclude-queue", "reports"):
        wait_until(Worker.objects.exists)
        notified = enqueue("write_to_journal", os.devnull, "", queue="reports")
        wait_for_state(enqueue("write_to_journal", os.devnull, "", queue="brand-new"), JobState.SUCCEEDED)
        status = command_output("backwave_status")

    assert (reload_job(before).attempt, reload_job(notified).attempt) == (0, 0)
    assert "all except reports" in status
    assert "No live worker serves the queue reports." in status


def test_prune_with_queue_option_deletes_only_from_those_queues():
    for queue in ("a", "b", "a, b", "c"):
        echo.using(queue_name=queue, key="k").enqueue(1).cancel()
    Job.objects.update(finished_at=LONG_AGO)

    assert command_output("backwave_prune", "--queue=a, b", "--dry-run") == "Would delete 3 jobs.\n"
    assert command_output("backwave_prune", "--queue=a, b") == "Deleted 3 jobs.\n"
    command_output("backwave_prune", "--queue=a", "--keys-idle-for=0")
    assert Job.objects.get().queue == "c"
    assert {key.queue for key in Key.objects.all()} == {"b", "a, b", "c"}


def test_status_thresholds_still_trigger_when_counts_are_capped(monkeypatch):
    monkeypatch.setattr(backwave_status, "MAX_COUNT", 3)
    for queue in ["billing", *["mail"] * 6]:
        ready_job(queue=queue, now=LONG_AGO)
        ready_job(queue=queue, state=JobState.DEAD_LETTERED, finished_at=LONG_AGO)
    ready_job(queue="mail", name="last.in.line", now=None)

    mail = command_output("backwave_status").splitlines()[2].split()
    assert (mail[:3], mail[-2]) == (["mail", "3+", "3+"], "?")
    assert "Queue mail: jobs due: 6+." in command_output("backwave_status", "--max-due=5")
    assert "jobs due" not in command_output("backwave_status", "--max-due=7")
    assert "billing: jobs dead-lettered or quarantined: 1." in command_output(
        "backwave_status", "--max-dead=0"
    )
    assert "job name last.in.line" in command_output("backwave_status", "--require-served")
    for more, due, at_least in (([], 3, ["ready", "due"]), (["--exact"], 7, [])):
        queues = json.loads(command_output("backwave_status", "--json", *more))["queues"]
        found = [(each["due"], each["at_least"], each["dead_lettered"]) for each in queues]
        assert found == [(1, [], 1), (due, at_least, 6)]
