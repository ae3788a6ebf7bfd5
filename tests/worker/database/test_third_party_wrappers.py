"""Packages that wrap every connection or cache every query, each in a project of its own."""

import signal

import pytest
from django.db import connection

from django_backwave.core.states import JobState
from django_backwave.models import Job
from tests.support.factories import ready_job
from tests.support.optional_programs import require_module
from tests.support.processes import wait_until
from tests.worker.project import FILES, Project, wait_for_exit_code
from tests.worker.support import wait_for_state

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

JOBS = """
from datetime import timedelta

from django.db import connection

from django_backwave import job, schedule


@job(max_attempts=1)
def scratch():
    with connection.cursor() as cursor:
        cursor.execute("CREATE TEMPORARY TABLE scratch (n int)")
        cursor.execute("SELECT @@wait_timeout" if connection.vendor == "mysql" else "SHOW statement_timeout")
        return cursor.fetchone()[0]


@job(atomic=True)
def tick():
    pass


schedule(tick, timedelta(seconds=1))
"""

CACHALOT = 'INSTALLED_APPS += ["cachalot"]\n'
CACHEOPS = 'INSTALLED_APPS += ["cacheops"]\nCACHEOPS = {"*.*": {"ops": "all", "timeout": 60}}\n'


def make_project_with_package(folder, package, settings):
    require_module(package)
    project = Project(folder)
    project.write("config/settings.py", FILES["config/settings.py"] + settings)
    project.write("shop/jobs.py", JOBS)
    return project


def wait_for_the_schedule(worker):
    ticks = Job.objects.filter(name="shop.jobs.tick", state=JobState.SUCCEEDED.value)
    wait_until(lambda: ticks.count() >= 2, what=worker)


@pytest.mark.only_on("sqlite")
@pytest.mark.parametrize(
    ("package", "settings", "hint"),
    [
        ("cachalot", CACHALOT, 'Add "django_backwave" to the setting CACHALOT_UNCACHABLE_APPS'),
        ("cachalot", CACHALOT + 'CACHALOT_ONLY_CACHABLE_APPS = ["app"]', None),
        ("cachalot", CACHALOT + 'CACHALOT_DATABASES = ["other"]', None),
        ("cacheops", CACHEOPS, 'Add "django_backwave.*": None to the setting CACHEOPS'),
        ("cacheops", CACHEOPS + 'CACHEOPS["django_backwave.*"] = None', None),
        ("cacheops", CACHEOPS + 'CACHEOPS["*.*"]["ops"] = ()', None),
    ],
    ids=["cachalot", "other apps", "another database", "cacheops", "excluded", "only on request"],
)
def test_check_names_the_setting_that_keeps_our_queries_out_of_a_cache(tmp_path, package, settings, hint):
    with make_project_with_package(tmp_path, package, settings).manage("check") as process:
        process.wait_for("System check identified")

        assert bool(process.lines_with("django_backwave.W043")) is (hint is not None)
        assert hint is None or process.lines_with(hint)
        assert process.wait() == (0 if hint is None else 1)


@pytest.mark.only_on("postgres")
def test_schedules_run_with_cachalot_when_the_app_is_uncachable(tmp_path):
    settings = CACHALOT + 'CACHALOT_UNCACHABLE_APPS = ["django_backwave"]'
    with make_project_with_package(tmp_path, "cachalot", settings).manage("backwave_worker") as worker:
        wait_for_the_schedule(worker)

        assert not worker.lines_with("W043")


@pytest.mark.only_on("postgres", "mysql")
def test_dj_db_conn_pool_leaks_no_session_state_between_jobs(tmp_path):
    settings = f'DATABASES["default"]["ENGINE"] = "dj_db_conn_pool.backends.{connection.vendor}"'
    project = make_project_with_package(tmp_path, "dj_db_conn_pool", settings)
    with connection.cursor() as cursor:
        cursor.execute("SELECT @@wait_timeout" if connection.vendor == "mysql" else "SHOW statement_timeout")
        [timeout] = cursor.fetchone()
    jobs = [ready_job(now=None, name="shop.jobs.scratch") for _ in range(8)]

    with project.manage("backwave_worker", "--concurrency", "1") as worker:
        assert [wait_for_state(job, JobState.SUCCEEDED).output for job in jobs] == [timeout] * 8
        wait_for_the_schedule(worker)
        worker.send(signal.SIGTERM)

        assert wait_for_exit_code(worker) == 0
        assert not worker.lines_with("ERROR")
