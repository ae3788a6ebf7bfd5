"""The recipe for a host that only has cron is run as it stands there."""

import os
import shlex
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
from tests.support.factories import ready_job
from tests.support.processes import read_journal, run_command

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.process,
    pytest.mark.slow,
    pytest.mark.rest,
]

SETTINGS = """
from tests.alerts.settings import *
from tests.alerts import settings as base
{recipe}
ADMINS, BACKWAVE = base.ADMINS, base.BACKWAVE | BACKWAVE | {{"MODULES": ["cron_jobs"]}}
"""

#: What the recipe's job takes for granted. The second customer's statement fails while an entry says so.
JOBS = """
from tests.app.models import Account as Customer, Entry

def send_statement(customer):
    if customer.pk == 2 and Entry.objects.filter(key="outage").exists():
        raise OSError
    Entry.objects.create(key=str(customer.pk))

{recipe}
"""


def recipe_block(text):
    [code] = (block.code for block in code_blocks(DOCS / "deploying.md") if text in block.code)
    return code


@pytest.fixture
def cron(tmp_path):
    """Return a function for each of the recipe's two cron lines, which returns the subjects of all mails."""
    (tmp_path / "cron_settings.py").write_text(SETTINGS.format(recipe=recipe_block("max_without_worker")))
    (tmp_path / "cron_jobs.py").write_text(JOBS.format(recipe=recipe_block("def send_statements")))
    environment = alert_environment(tmp_path / "mails", look_every="60") | {
        "DJANGO_SETTINGS_MODULE": "cron_settings",
        "PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)]),
    }

    def run_line(line):
        process = run_command(*shlex.split(line.partition("manage.py")[2]), **environment)
        assert process.code == 0, process
        return read_journal(tmp_path / "mails")

    return [partial(run_line, line) for line in recipe_block("--drain --schedules").splitlines()]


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
