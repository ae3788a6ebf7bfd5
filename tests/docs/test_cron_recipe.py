"""The recipe for a host that only has cron is run as it stands there."""

import os
import shlex
import sys
from datetime import timedelta
from functools import partial

import pytest
from django.db.models import F
from django.utils import timezone

from django_backwave import operations
from django_backwave.core.states import SUCCEEDED
from django_backwave.models import Alert, Job, Mark
from tests.alerts.worker_support import alert_environment
from tests.app.models import Entry
from tests.docs.code_blocks import DOCS, ROOT, code_blocks
from tests.features.steps.loops.support import create_accounts
from tests.support.databases import child_environment
from tests.support.factories import ready_job
from tests.support.processes import Process, read_journal, run_command

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

SETTINGS = """
from tests.alerts.settings import *
from tests.alerts import settings as base
{recipe}
ADMINS, BACKWAVE = base.ADMINS, base.BACKWAVE | BACKWAVE | {{"MODULES": ["cron_jobs"]}}
"""

#: What the recipe's job takes for granted. The second customer's statement fails while an entry says so.
#: With a deadline file, it lasts until `--max-time` is over, and the loop takes that for 3,000 seconds.
JOBS = """
import os, pathlib, time
from django_backwave.worker.running.state import AttemptState
from tests.app.models import Account as Customer, Entry
from tests.support.processes import wait_until

def take_until_after_max_time():
    deadline = pathlib.Path(os.environ["BACKWAVE_TEST_DEADLINE_FILE"])
    deadline.touch()
    wait_until(deadline.with_name("go").exists)
    AttemptState.monotonic = lambda _: time.monotonic() + 3000

def send_statement(customer):
    if customer.pk == 2 and Entry.objects.filter(key="outage").exists():
        raise OSError
    if customer.pk == 2 and "BACKWAVE_TEST_DEADLINE_FILE" in os.environ:
        take_until_after_max_time()
    Entry.objects.create(key=str(customer.pk))

{recipe}
"""


def recipe_block(text):
    [code] = (block.code for block in code_blocks(DOCS / "deploying.md") if text in block.code)
    return code


def cron_commands():
    lines = recipe_block("--drain --schedules").splitlines()
    return [shlex.split(line.partition("manage.py")[2]) for line in lines]


@pytest.fixture
def environment(tmp_path):
    """Write the recipe's settings and jobs, and return the environment of a process that uses them."""
    (tmp_path / "cron_settings.py").write_text(SETTINGS.format(recipe=recipe_block("max_without_worker")))
    (tmp_path / "cron_jobs.py").write_text(JOBS.format(recipe=recipe_block("def send_statements")))
    return alert_environment(tmp_path / "mails", look_every="60") | {
        "DJANGO_SETTINGS_MODULE": "cron_settings",
        "PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)]),
    }


@pytest.fixture
def cron(tmp_path, environment):
    """Return a function for each of the recipe's two cron lines, which returns the subjects of all mails."""

    def run_line(command):
        process = run_command(*command, **environment)
        assert process.code == 0, process
        assert not process.lines, process  # cron would mail them
        return read_journal(tmp_path / "mails")

    return [partial(run_line, command) for command in cron_commands()]


def test_the_recipe_runs_retries_and_prunes_in_silence_and_alerts_once_when_cron_stops(cron):
    work, check = cron
    create_accounts(3)
    Entry.objects.create(key="outage")
    old = ready_job(now=None)
    Job.objects.update(state=SUCCEEDED, finished_at=timezone.now() - timedelta(days=8))
    statements = ready_job(now=None, name="cron_jobs.send_statements", payload='{"args":[],"kwargs":{}}')

    assert work() == []
    assert not Job.objects.filter(pk=old.pk).exists()
    assert Mark.objects.get().result["done"] == 1

    Entry.objects.filter(key="outage").delete()
    operations.run_now([statements.pk])
    Job.objects.update(
        due_at=timezone.now() - timedelta(minutes=4), enqueued_at=timezone.now() - timedelta(hours=1)
    )
    assert check() == []
    assert work() == []
    assert Job.objects.get(pk=statements.pk).state == SUCCEEDED
    assert Entry.objects.count() == 3

    Alert.objects.update(looked_at=F("looked_at") - timedelta(hours=6))
    assert check() == check() == ["BackWave: No worker is alive."]


@pytest.mark.parametrize(("timeout", "sent_in_first_run"), [("timeout=6000, ", 2), ("", 4)])
def test_a_timeout_pauses_the_loop_until_the_next_run_but_max_time_does_not(
    tmp_path, environment, cron, timeout, sent_in_first_run
):
    # The recipe's timeout might really pass on a busy machine.
    jobs = tmp_path / "cron_jobs.py"
    jobs.write_text(jobs.read_text().replace("timeout=60, ", timeout))
    create_accounts(4)
    run_command("shell", "-c", "import cron_jobs; cron_jobs.send_statements.enqueue()", **environment)
    statements = Job.objects.get()

    process = Process(
        [sys.executable, "-m", "tests.worker.processes.deadline_by_file", *cron_commands()[0], "-v1"],
        child_environment(**environment, BACKWAVE_TEST_DEADLINE_FILE=str(tmp_path / "deadline")),
    )
    try:
        process.wait_for("action=time_reached", "running=1")
        (tmp_path / "go").touch()
        assert (process.wait(), Entry.objects.count()) == (0, sent_in_first_run), str(process)
    finally:
        process.end()

    work, _ = cron
    assert work() == []
    statements.refresh_from_db()
    assert (statements.state, statements.failures, Entry.objects.count()) == (SUCCEEDED, 0, 4)
