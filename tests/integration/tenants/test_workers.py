"""Real workers run each job, schedule and signal receiver for its tenant."""

import signal
from datetime import timedelta

import pytest
from django.utils import timezone

from django_backwave import JobState, schedules
from django_backwave.models import Job
from django_backwave.testing import virtual_clock
from tests.integration.tenants import classes, jobs
from tests.integration.tenants.support import (
    EVERYONE,
    WORKER_SETTINGS,
    as_tenant,
    call_as_everyone,
    refreshed,
)
from tests.support.processes import WAIT_TIMEOUT, run_command, wait_until, worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

WITH_RECEIVERS = {
    "DJANGO_SETTINGS_MODULE": WORKER_SETTINGS,
    "BACKWAVE_TEST_MODULES": "tests.integration.tenants.receivers",
}


def drain(*arguments, tenants_class=classes.InContextVariable):
    path = f"{classes.__name__}.{tenants_class.__name__}"
    return run_command("backwave_worker", "--drain", *arguments, BACKWAVE_TEST_TENANTS=path, **WITH_RECEIVERS)


@pytest.mark.repeat_on("postgres", "mysql")
def test_each_kind_of_handler_and_its_receivers_run_for_the_tenant():
    tasks = [
        jobs.report_tenant,
        jobs.report_tenant_atomically,
        jobs.report_tenant_in_step,
        jobs.report_tenant_in_runner,
        jobs.report_tenant_from_fork,
        jobs.report_tenant_from_coroutine,
        jobs.report_tenant_from_other_thread,
    ]
    groups = [call_as_everyone(task.enqueue) for task in tasks * 3]
    failing, *_ = call_as_everyone(jobs.fail_with_backoff_function.enqueue)
    call_as_everyone(jobs.enqueue_after_commit.enqueue)

    process = drain("--concurrency", "3")

    for results in groups:
        assert refreshed(results, "output") == EVERYONE, (results[0].task.name, str(process))
        for result, name in zip(results, EVERYONE, strict=True):
            assert process.lines_with(f"signal started of {result.id} for {name}")
            assert process.lines_with(f"signal finished of {result.id} for {name}")
    assert process.lines_with(f"signal retrying of {failing.id} for acme")
    follow_ups = {each.payload["args"][0]: each.output for each in Job.objects.all() if each.payload["args"]}
    assert follow_ups == {name: name for name in EVERYONE}


def test_async_handler_sees_a_tenant_in_asgirefs_local():
    results = call_as_everyone(jobs.report_tenant_from_coroutine.enqueue)

    process = drain("--concurrency", "1", tenants_class=classes.InAsgirefLocal)

    assert refreshed(results, "output") == EVERYONE, str(process)


def test_next_job_does_not_inherit_a_tenant_that_a_handler_left_active():
    tasks = [
        jobs.leave_tenant_active,
        jobs.report_tenant,
        jobs.leave_tenant_active_in_runner,
        jobs.report_tenant_in_runner,
    ]
    results = [task.enqueue() for task in tasks]

    drain("--concurrency", "1", tenants_class=classes.InThreadLocal)

    assert refreshed(results, "return_value") == [None] * 4


@pytest.mark.repeat_on("postgres", "mysql")
def test_stored_schedules_run_for_their_tenants():
    call_as_everyone(schedules.put, "report", jobs.report_tenant, timedelta(seconds=1))

    with worker(**WITH_RECEIVERS) as process:
        for tenant, name in zip(EVERYONE, ["acme/report", "globex/report", "report"], strict=True):
            done = wait_until(
                Job.objects.filter(key=f"schedule:stored:{name}", state=JobState.SUCCEEDED).first,
                what=process,
            )
            assert done.output == tenant
            process.wait_for(f"signal enqueued of {done.pk} for {tenant}")


def test_job_of_a_killed_worker_is_reported_and_repeated_for_its_tenant(tmp_path):
    with as_tenant("acme"):
        result = jobs.report_tenant_once_file_exists.enqueue(str(tmp_path / "go"))
    with worker(**WITH_RECEIVERS) as process:
        process.wait_for("signal started")
        process.send(signal.SIGKILL)
        process.wait()
    Job.objects.update(lease_expires_at=timezone.now() - timedelta(minutes=1))
    (tmp_path / "go").touch()

    with worker(**WITH_RECEIVERS) as process:
        process.wait_for(f"signal abandoned of {result.id} for acme")
        assert result.wait(WAIT_TIMEOUT) == "acme"


def test_bounded_schedules_job_gets_its_tenants_part_after_a_kill_and_a_takeover(tmp_path):
    task, path = jobs.report_tenants_of_job_and_part, tmp_path / "go"
    only_time = timezone.now() - timedelta(seconds=5)
    with virtual_clock(only_time - timedelta(hours=1)):
        call_as_everyone(
            schedules.put, "once", task, timedelta(days=1), start=only_time, end=only_time, args=[str(path)]
        )
    running_parts = Job.objects.filter(key__endswith="part", state=JobState.RUNNING)
    with worker("--lease=600", **WITH_RECEIVERS) as process:
        wait_until(lambda: running_parts.count() == 3, what=process)
        process.send(signal.SIGKILL)
        process.wait()
    path.touch()

    done = Job.objects.filter(name=task.job_name, state=JobState.SUCCEEDED).order_by("key")
    with worker("--lease=600", "--take-over", **WITH_RECEIVERS) as process:
        wait_until(lambda: done.count() == 3, what=process)

    assert [each.output for each in done] == [[name, name] for name in EVERYONE]
    assert Job.objects.count() == 6
