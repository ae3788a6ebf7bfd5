"""What a Celery project's worker does at its start, and the pool `solo`."""

import json
import signal
from functools import partial

import pytest

from django_backwave import JobState
from django_backwave.models import Job
from tests.contrib.celery.support import SETTINGS, wait_for_result, worker
from tests.support.factories import ready_job
from tests.support.processes import read_journal, run_command, wait_until
from tests.worker.support import wait_for_state

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), pytest.mark.only_on("sqlite")]


def test_solo_runs_tasks_in_the_main_thread_and_clears_their_signals(tasks):
    with worker("-P", "solo") as process:
        assert [wait_for_result(tasks.alarmed.delay()) for _ in range(2)] == [[process.pid, 0, False]] * 2
        wait_until(lambda: Job.objects.filter(state=JobState.SUCCEEDED).count() == 2)
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert read_journal(tasks.JOURNAL) == [f"init {process.pid}"]
    assert process.lines_with(f"process_shutdown {process.pid}")
    assert not process.lines_with("action=template_started") + process.lines_with("action=runner_started")


def test_solo_leaves_the_wakeup_descriptor_to_tasks_and_answers_sigusr1(tasks):
    with worker("-P", "solo") as process:
        assert wait_for_result(tasks.handles_a_signal_on_a_loop.delay()) == -1
        tasks.reads_a_silent_socket.delay()
        wait_until(lambda: "reads" in read_journal(tasks.JOURNAL))

        wait_until(lambda: process.send(signal.SIGUSR1) or process.lines_with("near.recv(1)"), what=process)


def test_solo_keeps_its_main_thread_free_of_what_receivers_of_a_task_leave(tasks, tmp_path):
    module = "tests.worker.tenant_tasks"

    def run(name, tenant):
        payload = json.dumps({"args": [str(tmp_path), tenant], "kwargs": {}})
        job = ready_job(now=None, name=f"{module}.{name}", payload=payload)
        return wait_for_state(job, JobState.SUCCEEDED).output

    with worker("-P", "solo", BACKWAVE_TEST_MODULES=module) as process:
        assert run("report_tenants", "left behind") == ["left behind"] * 3
        assert run("report_tenants_as_job", None) == [None] * 3
        assert wait_for_result(tasks.alarmed.delay()) == [process.pid, 0, False]


def test_solo_goes_on_in_its_main_thread_while_a_receiver_of_a_task_hangs(tasks, tmp_path):
    module = "tests.worker.tenant_tasks"
    overrides = {"django_backwave.worker.reporting.reporter.HUNG_AFTER_SECONDS": 0.5}
    payload = json.dumps({"args": [str(tmp_path), "finish hangs"], "kwargs": {}})
    ready_job(now=None, name=f"{module}.report_tenants", payload=payload)

    with worker("-P", "solo", overrides=overrides, BACKWAVE_TEST_MODULES=module) as process:
        wait_until(lambda: "finish hangs" in read_journal(tmp_path / "journal"))
        assert wait_for_result(tasks.alarmed.delay()) == [process.pid, 0, False]
        (tmp_path / "go").touch()
        wait_until(lambda: read_journal(tmp_path / "journal")[-1].startswith("deactivated"))
        assert wait_for_result(tasks.alarmed.delay()) == [process.pid, 0, False]


def test_solo_exits_in_time_although_a_task_keeps_the_main_thread(tasks):
    with worker("-P", "solo", "--shutdown-timeout", "0") as process:
        tasks.sleeps.delay("stuck")
        wait_until(lambda: "stuck" in read_journal(tasks.JOURNAL))
        process.send(signal.SIGTERM)

        assert process.wait() == 0
        assert process.lines_with("action=handler_stuck")


def test_worker_before_create_process_is_sent_once_for_all_runners(tasks):
    heard = {"BACKWAVE_TEST_SIGNALS": "worker_before_create_process"}
    with worker("-c", "1", "--max-tasks-per-child", "1", **heard) as process:
        assert wait_for_result(tasks.pid.delay()) != wait_for_result(tasks.pid.delay())

    [line] = process.lines_with("signal worker_before_create_process")
    assert f" {process.pid} " in line


@pytest.mark.usefixtures("tasks")
def test_celery_skip_checks_does_not_skip_the_broker_check():
    given = {"BACKWAVE_TEST_FAILING_CHECK": "yes", **SETTINGS}
    drain = partial(run_command, "backwave_worker", "--drain", **given)

    assert drain().lines_with("no licence")
    assert drain(CELERY_SKIP_CHECKS="1").code == 0
    refused = drain(CELERY_SKIP_CHECKS="1", CELERY_BROKER_WRITE_URL="filesystem://")
    assert (refused.code, len(refused.lines_with("django_backwave.E012"))) == (1, 1)


@pytest.mark.usefixtures("tasks")
def test_skip_checks_flag_logs_a_wrong_broker_without_failing():
    wrong = {"CELERY_BROKER_WRITE_URL": "filesystem://"}
    drained = run_command("backwave_worker", "--drain", "--skip-checks", **wrong, **SETTINGS)

    assert (drained.code, len(drained.lines_with("action=check_failed", "E012"))) == (0, 1)
