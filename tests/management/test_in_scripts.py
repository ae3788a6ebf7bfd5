"""Each command inside a transaction, in a pipe, and under cron."""

import errno
import os
import subprocess
import sys
from contextlib import contextmanager, redirect_stdout, suppress
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.utils import timezone

from django_backwave import JobState
from django_backwave.management.base import EscapingCommand
from django_backwave.management.jobs.options import _OPTIONS_BY_ACTION
from django_backwave.models import Job
from django_backwave.monitoring.doctor import server
from tests.app.models import Entry
from tests.management.support import COMMANDS, healthy_arguments, load_command
from tests.monitoring.support import dead_letter_id
from tests.store.latches.support import enqueue_job, finish_job
from tests.support.commands import call_backwave_command
from tests.support.databases import child_environment
from tests.support.factories import ready_job
from tests.support.processes import MANAGE_PY, WAIT_TIMEOUT
from tests.worker import support as workers

pytestmark = pytest.mark.django_db(transaction=True, databases="__all__")

LONG_RUNNING = ("backwave_consume", "backwave_worker")

#: The consumer never ends by itself, and prints only through the worker's logging.
ENDING_COMMANDS = [name for name in COMMANDS if name != "backwave_consume"]


def finished_job():
    finish_job(result := enqueue_job())
    return Job.objects.get(pk=result.id)


@contextmanager
def without_autocommit():
    transaction.set_autocommit(False)
    try:
        yield
        transaction.commit()
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)


@pytest.mark.parametrize("begin", [transaction.atomic, without_autocommit])
@pytest.mark.parametrize("name", COMMANDS)
def test_the_callers_transaction_goes_on_and_commits(name, begin, tmp_path):
    arguments = healthy_arguments(name, finished_job().pk, tmp_path)
    ready_job()
    outcome = pytest.raises(CommandError, match="inside a transaction") if name in LONG_RUNNING else None

    with begin():
        Entry.objects.create(key="before")
        with outcome or suppress(SystemExit):
            call_command(name, *arguments, stdout=StringIO(), stderr=StringIO())
        Entry.objects.create(key="after")

    assert Entry.objects.count() == 2


@pytest.mark.parametrize("name", [name for name in COMMANDS if name not in LONG_RUNNING])
def test_no_command_commits_the_callers_transaction(name, tmp_path):
    arguments = healthy_arguments(name, finished_job().pk, tmp_path)
    ready_job()

    with transaction.atomic():
        Entry.objects.create(key="before")
        with suppress(SystemExit):
            call_command(name, *arguments, stdout=StringIO(), stderr=StringIO())
        transaction.set_rollback(True)

    assert not Entry.objects.exists()


def test_the_workers_refusal_names_run_jobs():
    with transaction.atomic(), pytest.raises(CommandError, match=r"run_jobs\(\)"):
        call_command("backwave_worker", drain=True)


def test_a_worker_leaves_a_transaction_on_another_database_alone():
    with transaction.atomic(using="other"):
        Entry.objects.using("other").create(key="before")
        call_command("backwave_worker", drain=True, verbosity=0)

    assert Entry.objects.using("other").count() == 1


@pytest.mark.only_on("postgres")
def test_a_failed_check_of_the_doctor_does_not_abort_the_callers_transaction(monkeypatch):
    def fail_on_the_server(*_, **__):
        connection.cursor().execute("SELECT 1 / 0")

    monkeypatch.setattr(server, "_fetch_row", fail_on_the_server)

    with transaction.atomic():
        assert "could not be made" in call_backwave_command("doctor")[1]
        Entry.objects.create(key="after")

    assert Entry.objects.count() == 1


def run_in_shell(*arguments, closed=(), unbuffered=""):
    """Run a command. The streams that ``closed`` names lead to a pipe whose reader has gone."""
    reader, writer = os.pipe()
    os.close(reader)
    streams = {name: writer if name in closed else subprocess.PIPE for name in ("stdout", "stderr")}
    environment = child_environment(PYTHONUNBUFFERED=unbuffered)
    try:
        command = [sys.executable, MANAGE_PY, *arguments]
        return subprocess.run(command, env=environment, text=True, timeout=WAIT_TIMEOUT, **streams)
    finally:
        os.close(writer)


@pytest.mark.slow
class TestClosedPipe:
    @pytest.mark.parametrize("unbuffered", ["", "1"])
    @pytest.mark.parametrize("name", ENDING_COMMANDS)
    def test_each_command_keeps_its_exit_code(self, name, unbuffered, tmp_path):
        arguments = healthy_arguments(name, finished_job().pk, tmp_path)

        ended = run_in_shell(name, *arguments, closed=("stdout", "stderr"), unbuffered=unbuffered)

        assert ended.returncode == 0

    @pytest.mark.parametrize("arguments", ["backwave_jobs list", "backwave_jobs -h", "help backwave_jobs"])
    def test_nothing_is_printed_about_it(self, arguments):
        ended = run_in_shell(*arguments.split(), closed=["stdout"])

        assert (ended.returncode, ended.stderr) == (0, "")

    def test_a_finding_keeps_its_exit_code(self):
        dead_letter_id()

        assert run_in_shell("backwave_status", "--max-dead=0", closed=["stdout"]).returncode == 1

    @pytest.mark.parametrize("name", ["backwave_jobs", "backwave_clear_copy"])
    def test_a_change_is_made_in_full(self, name, tmp_path):
        ready_job()

        run_in_shell(
            name, *healthy_arguments(name, None, tmp_path), closed=("stdout", "stderr"), unbuffered="1"
        )

        assert Job.objects.get().job_state is JobState.CANCELLED


def test_projects_own_escaping_command_notices_a_closed_pipe():
    """A command that prints without end has no other way to stop."""

    class ClosedPipe(StringIO):
        def write(self, text):
            raise BrokenPipeError(errno.EPIPE, "Broken pipe")

    class Follow(EscapingCommand):
        def handle(self, **options):
            self.stdout.write("tick")

    with redirect_stdout(ClosedPipe()), pytest.raises(BrokenPipeError):
        call_command(Follow())


@pytest.mark.slow
@pytest.mark.parametrize("name", ENDING_COMMANDS)
def test_verbosity_0_prints_nothing_when_all_is_well(name, tmp_path):
    arguments = healthy_arguments(name, finished_job().pk, tmp_path)

    ended = run_in_shell(name, *arguments, "--verbosity=0")

    assert ended.stdout + ended.stderr == ""
    assert ended.returncode == 0


@pytest.mark.slow
def test_a_worker_at_verbosity_0_prints_nothing_about_a_job_that_succeeds(tmp_path):
    job = workers.enqueue("write_to_journal", str(tmp_path / "journal"), "ran")

    process = workers.run_worker("--drain", "--schedules", "--verbosity=0")

    assert (workers.reload_job(job).job_state, process.lines) == (JobState.SUCCEEDED, [])


def test_a_change_at_verbosity_0_prints_nothing():
    ready_job()

    assert call_backwave_command("jobs", "cancel", "--queue=default", "--noinput", "-v0") == (0, "")


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ("status --max-dead=0", "dead-lettered"),
        ("status --json", '"queues"'),
        ("why {id}", "dead-lettered"),
        ("jobs list", "{id}"),
        ("jobs show {id}", "{id}"),
        ("jobs cancel {id}", "nothing was changed"),
        ("prune --dry-run", "Would delete"),
        ("manifest", "{{"),
    ],
)
def test_verbosity_0_still_prints_problems_and_what_was_asked_for(arguments, says):
    job_id = dead_letter_id()

    assert says.format(id=job_id) in call_backwave_command(*arguments.format(id=job_id).split(), "-v0")[1]


def test_a_question_at_verbosity_0_says_what_it_is_about(monkeypatch):
    ready_job(due_at=timezone.now() + timedelta(days=1))
    monkeypatch.setattr("builtins.input", lambda: "yes")

    assert "1 job will be cancelled" in call_backwave_command("jobs", "cancel", "--state=ready", "-v0")[1]


@pytest.mark.parametrize("action", [name for name, taken in _OPTIONS_BY_ACTION.items() if "ids" in taken])
@pytest.mark.parametrize(
    "line",
    [
        "{action} {0} {1} --json --database default",
        "{action} --json --database default {0} {1}",
        "{action} {0} --json --database default {1}",
        "--json {action} --database=default {0} --traceback {1}",
        "{action} --json -- {0} {1}",
    ],
)
def test_ids_may_stand_before_between_and_after_options(action, line):
    ids = [ready_job().pk, ready_job().pk]
    parser = load_command("backwave_jobs").create_parser("", "")

    assert parser.parse_args(line.format(*ids, action=action).split()).ids == ids
