"""Where a real worker's connections, leases and pools must behave as Celery's do."""

import subprocess
import sys
import time

import pytest
from django.db import connection

from django_backwave.core.states import UNFINISHED
from django_backwave.models import Job
from django_backwave.worker.database import session_changes
from tests.contrib.celery.support import wait_for_result, worker
from tests.support.databases import child_environment
from tests.support.processes import read_journal, wait_until
from tests.worker.database_servers import query_column

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


def wait_past_task_start(tasks, *sent, seconds):
    wait_until(lambda: {each.id for each in sent} <= set(read_journal(tasks.JOURNAL)))
    end = time.monotonic() + seconds
    wait_until(lambda: time.monotonic() > end)


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize(
    ("environment", "sessions"),
    [({}, 4), ({"BACKWAVE_TEST_MAX_AGE": "600"}, 1), ({"BACKWAVE_TEST_REUSE_MAX": "2"}, 2)],
)
def test_connection_reuse_follows_conn_max_age_and_reuse_max(tasks, environment, sessions):
    sent = [tasks.queries.delay("SELECT pg_backend_pid()") for _ in range(4)]

    with worker("-c", "1", "-P", "threads", **environment):
        assert len(set(map(wait_for_result, sent))) == sessions


@pytest.mark.only_on("postgres")
def test_late_first_query_reconnects_if_the_server_closed_the_connection(tasks):
    sent = tasks.lingers.delay(sends=True, then="SELECT 7")

    with worker("-c", "1"):
        wait_past_task_start(tasks, sent, seconds=session_changes.LATE_FIRST_USE_SECONDS)
        query_column(
            "default",
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE state = 'idle' "
            "AND datname = current_database() AND pid <> pg_backend_pid()",
        )
        (tasks.FOLDER / sent.id).touch()

        assert wait_for_result(sent) == 7


@pytest.mark.only_on("sqlite")
def test_a_transaction_may_outlast_the_worker_s_lease_on_sqlite(tasks):
    with worker("-c", "2", "--lease", "2"):
        wait_past_task_start(tasks, innocent := tasks.lingers.delay(), seconds=0)
        wait_past_task_start(tasks, locking := tasks.lingers.delay(locks=True), seconds=5)
        for each in (innocent, locking):
            (tasks.FOLDER / each.id).touch()
        wait_until(lambda: not Job.objects.filter(state__in=UNFINISHED).exists())

    assert (innocent.state, locking.state) == ("SUCCESS", "SUCCESS")
    assert set(Job.objects.values_list("failures", flat=True)) == {0}


@pytest.mark.only_on("sqlite")
def test_a_pool_of_threads_has_no_time_limits(tasks):
    sent = [tasks.lingers.apply_async(time_limit=0.1), tasks.lingers.delay()]

    with worker("-c", "2", "-P", "threads", "--time-limit", "0.1"):
        wait_past_task_start(tasks, *sent, seconds=1.5)
        for each in sent:
            (tasks.FOLDER / each.id).touch()
        wait_until(lambda: not Job.objects.filter(state__in=UNFINISHED).exists())

    assert set(Job.objects.values_list("failures", flat=True)) == {0}


SETTINGS = """
from tests.contrib.celery.settings import *
INSTALLED_APPS = ["accounts", "django.contrib.contenttypes", "django.contrib.auth", "django_backwave"]
ROOT_URLCONF = None
DATABASES["default"]["NAME"] = {name!r}
"""

MIGRATION = """
from django.db import migrations
from tests.contrib.celery.project import add
class Migration(migrations.Migration):
    operations = [migrations.RunPython(lambda *_: add.delay(1, 2))]
"""

MIGRATES = """
import django
django.setup()
from django.contrib.auth.models import Permission
from django.core.management import call_command
from django.db.migrations.recorder import MigrationRecorder
from django_backwave.models import Job
call_command("migrate", verbosity=0)
call_command("migrate", check_unapplied=True)
assert Job.objects.get().name == "add"
assert Permission.objects.filter(codename="view_job").exists()
assert MigrationRecorder.Migration.objects.filter(app="django_backwave", name="0001_initial").count() == 1
"""


@pytest.mark.repeat_on("postgres", "mysql")
def test_data_migration_that_sorts_before_ours_can_send_a_task(tasks, tmp_path):
    is_file = connection.vendor == "sqlite"
    name = str(tmp_path / "db") if is_file else f"{connection.settings_dict['NAME']}_unmigrated"
    (folder := tmp_path / "accounts" / "migrations").mkdir(parents=True)
    (folder / "__init__.py").touch()
    (folder / "0001_send.py").write_text(MIGRATION)
    (tmp_path / "fresh_settings.py").write_text(SETTINGS.format(name=name))
    code = f"import sys; sys.path.append({str(tmp_path)!r})\n{MIGRATES}"
    environment = child_environment(DJANGO_SETTINGS_MODULE="fresh_settings")

    if not is_file:
        query_column("default", f"CREATE DATABASE {name}")
    try:
        subprocess.run([sys.executable, "-c", code], env=environment, check=True)
    finally:
        if not is_file:
            query_column("default", f"DROP DATABASE {name}")
