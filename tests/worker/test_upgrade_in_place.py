"""A worker keeps running jobs while `pip install --upgrade` replaces the package's files."""

import signal

import pytest

from django_backwave import JobState, __version__
from django_backwave.models import Job
from tests.support.processes import WAIT_TIMEOUT, wait_until
from tests.worker.upgrade_in_place import (
    ProjectWithPackageCopy,
    do_nothing_in_runner,
    use_features_in_runner,
    use_features_in_thread,
)

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow, pytest.mark.repeat_on("postgres")]

# The system checks import many modules, and so would hide that one is not preloaded.
WORKER = ("backwave_worker", "--skip-checks", "--poll", "0.1", "--concurrency", "1")


@pytest.fixture
def project(tmp_path):
    return ProjectWithPackageCopy(tmp_path)


@pytest.mark.parametrize(
    ("task", "runner_start", "options"),
    [
        pytest.param(use_features_in_thread, "fresh", (), id="thread"),
        pytest.param(use_features_in_thread, "fresh", ("--processes", "1"), id="supervised"),
        pytest.param(use_features_in_runner, "fork", (), id="forked-runner"),
    ],
)
def test_a_worker_runs_jobs_and_stops_after_the_package_was_removed(project, task, runner_start, options):
    with project.manage(*WORKER, *options, BACKWAVE_TEST_RUNNER_START=runner_start) as process:
        process.wait_for("action=worker_started")
        project.remove_package()

        assert task.enqueue().wait(WAIT_TIMEOUT) == str(project.package)

        process.send(signal.SIGTERM)
        assert process.wait() == 0
        assert "Traceback" not in str(process)


def test_a_started_runner_runs_jobs_after_the_package_was_removed(project):
    with project.manage(*WORKER):
        do_nothing_in_runner.enqueue().wait(WAIT_TIMEOUT)
        project.remove_package()

        assert use_features_in_runner.enqueue().wait(WAIT_TIMEOUT) == str(project.package)


def test_a_job_that_needs_a_new_runner_waits_for_the_restart_without_a_failure(project):
    version_file = project.package / "__init__.py"
    with project.manage(*WORKER) as process:
        process.wait_for("action=worker_started")
        version_file.write_text(version_file.read_text().replace(__version__, "99.0"))
        do_nothing_in_runner.enqueue()

        process.wait_for("99.0 is installed. Restart it.")

        wait_until(Job.objects.filter(state=JobState.READY, attempt__gt=0, failures=0).exists)
