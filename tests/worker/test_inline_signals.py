"""A real worker sends a `@task`'s signals in that task's thread."""

import json
import signal

import pytest
from django.db import connections

from django_backwave import JobState
from django_backwave.core.policy import Backoff
from django_backwave.models import Job
from tests.app.models import Entry
from tests.store.races import rows_locked
from tests.support import processes
from tests.support.factories import ready_job
from tests.support.processes import read_journal, wait_until
from tests.worker.database_servers import query_column, server_environment
from tests.worker.overrides import QUICK_TIMEOUT_GRACE
from tests.worker.support import reload_job, wait_for_state

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

MODULE = "tests.worker.tenant_tasks"
NO_TENANT = [None, None, None]
REPORTING_TASKS = ["report_tenants", "report_tenants_async"]
WAITING_TASKS = ["wait_for_go_file", "wait_for_go_file_async"]


def environment_with(options):
    return {
        "DJANGO_SETTINGS_MODULE": "tests.worker.inline_signals_settings",
        "BACKWAVE_TEST_TASK_OPTIONS": json.dumps(options),
    }


def drain(options=None, concurrency=1, **more):
    environment = environment_with(options or {})
    process = processes.run_command(
        "backwave_worker", "--drain", f"--concurrency={concurrency}", **environment, **more
    )
    assert process.code == 0, process
    return process


def running_worker(*arguments, concurrency=1, **more):
    return processes.worker(f"--concurrency={concurrency}", *arguments, **environment_with({}), **more)


@pytest.fixture
def enqueue(tmp_path):
    def enqueue(name, tenant, **options):
        payload = json.dumps({"args": [str(tmp_path), tenant], "kwargs": {}})
        return ready_job(now=None, name=f"{MODULE}.{name}", payload=payload, **options)

    return enqueue


@pytest.fixture
def journal(tmp_path):
    return lambda: read_journal(tmp_path / "journal")


@pytest.mark.parametrize("name", REPORTING_TASKS)
def test_task_runs_between_its_receivers_and_sees_their_tenant(enqueue, journal, name):
    first, second, without = (enqueue(name, tenant) for tenant in ("acme", "beta", None))

    process = drain()

    assert [reload_job(each).output for each in (first, second, without)] == [
        ["acme"] * 3,
        ["beta"] * 3,
        NO_TENANT,
    ]
    assert journal() == [
        "activated acme",
        "ran acme",
        "deactivated acme: SUCCESSFUL, stored as SUCCESSFUL",
        "activated beta",
        "ran beta",
        "deactivated beta: SUCCESSFUL, stored as SUCCESSFUL",
        "ran None",
    ]
    assert len(process.lines_with("action=attempt_ended", "outcome=succeeded")) == 3


def test_concurrent_tasks_each_keep_their_own_tenant(enqueue, journal):
    for number in range(60):
        enqueue(REPORTING_TASKS[number % 2], f"tenant {number}")

    drain(concurrency=5)

    assert all(job.output == job.payload["args"][1:] * 3 for job in Job.objects.all())
    assert sum(line.startswith("deactivated") for line in journal()) == 60


def test_option_can_leave_the_signals_to_the_reporter(enqueue, journal):
    job = enqueue("report_tenants", "acme")

    drain({"inline_signals": False})

    assert reload_job(job).output == NO_TENANT
    assert "activated acme" in journal()


@pytest.mark.parametrize("following", ["report_tenants_as_job", *REPORTING_TASKS])
@pytest.mark.parametrize("receivers", ["both", "started", "finished"])
def test_next_job_inherits_nothing_that_a_receiver_has_left(enqueue, journal, receivers, following):
    first = following.removesuffix("_as_job")
    enqueue(first, "left behind")
    job = enqueue(following, None)

    drain(BACKWAVE_TEST_RECEIVERS=receivers)

    assert journal().index("ran left behind") < 2
    assert reload_job(job).output == NO_TENANT


def test_job_and_task_in_a_process_keep_the_signals_of_the_reporter(enqueue, journal):
    jobs = [enqueue("report_tenants_as_job", "acme"), enqueue("report_tenants", "beta")]

    drain({"tasks": {f"{MODULE}.report_tenants": {"process": True}}})

    assert [reload_job(job).output for job in jobs] == [NO_TENANT, NO_TENANT]
    assert {"activated acme", "activated beta"} <= set(journal())


@pytest.mark.parametrize(
    ("name", "tenant", "following"),
    [
        ("fail", "acme", "report_tenants"),
        ("snooze", "acme", "report_tenants"),
        ("fail_async", "acme", "report_tenants_async"),
        ("report_tenants", "finish raises", "report_tenants"),
    ],
)
def test_next_task_inherits_no_tenant_that_was_never_deactivated(enqueue, journal, name, tenant, following):
    enqueue(name, tenant, backoff=Backoff(base=3600, cap=3600, jitter=0))
    job = enqueue(following, None)

    drain()

    assert journal()[0] == f"activated {tenant}"
    assert not any(line.startswith("deactivated") for line in journal())
    assert reload_job(job).output == NO_TENANT


@pytest.mark.parametrize("name", ["fail", "fail_async"])
def test_last_failure_deactivates_the_tenant(enqueue, journal, name):
    enqueue(name, "acme", max_attempts=1)

    drain()

    assert journal() == ["activated acme", "deactivated acme: FAILED, stored as FAILED"]


@pytest.mark.parametrize("tenant", ["start raises", "start exits"])
def test_task_runs_although_a_receiver_of_task_started_raises(enqueue, tenant):
    jobs = [enqueue(name, tenant) for name in REPORTING_TASKS]

    process = drain()

    for job in jobs:
        assert reload_job(job).output == [tenant] * 3
        assert process.lines_with("action=notify_failed", f"job={job.pk}")


def test_atomic_task_sees_its_tenant_and_a_rollback_keeps_the_receivers_write(enqueue, journal):
    enqueue("write_and_fail", "start writes", max_attempts=1)
    job = enqueue("write_atomically", "acme")

    drain()

    assert [entry.key for entry in Entry.objects.all()] == ["by the receiver"]
    assert reload_job(job).output == ["acme", "acme", "acme", True]
    assert journal()[-1] == "deactivated acme: SUCCESSFUL, stored as SUCCESSFUL"


def test_task_does_not_start_if_a_receiver_has_used_up_its_timeout(enqueue, journal, tmp_path):
    late = enqueue("report_tenants", "start hangs", timeout_seconds=1, max_attempts=1)

    with running_worker(concurrency=2, overrides=QUICK_TIMEOUT_GRACE):
        wait_for_state(late, JobState.DEAD_LETTERED)
        (tmp_path / "go").touch()
        wait_for_state(enqueue("report_tenants", None), JobState.SUCCEEDED)

    assert "ran start hangs" not in journal()


def test_slot_is_used_again_without_the_tenant_after_an_ignored_timeout(enqueue, tmp_path):
    late = enqueue("wait_for_go_file", "acme", timeout_seconds=1, max_attempts=1)

    with running_worker(concurrency=3, overrides=QUICK_TIMEOUT_GRACE) as process:
        wait_for_state(late, JobState.DEAD_LETTERED)
        (tmp_path / "go").touch()
        process.wait_for("action=late_result_refused")
        (tmp_path / "go").unlink()
        jobs = [enqueue("wait_for_go_file", None) for _ in range(3)]
        wait_until(lambda: read_journal(tmp_path / "waiting").count("None") == 3)  # one in each slot
        (tmp_path / "go").touch()
        outputs = [wait_for_state(job, JobState.SUCCEEDED).output for job in jobs]

    assert outputs == [NO_TENANT] * 3


def test_hanging_receiver_of_task_finished_is_logged_and_holds_only_its_slot(enqueue, journal, tmp_path):
    overrides = {"django_backwave.worker.reporting.reporter.HUNG_AFTER_SECONDS": 0.5}
    job = enqueue("report_tenants_async", "finish hangs")

    with running_worker(concurrency=2, overrides=overrides) as process:
        wait_until(lambda: "finish hangs" in journal())
        assert reload_job(job).job_state is JobState.SUCCEEDED
        wait_for_state(enqueue("report_tenants_async", "acme"), JobState.SUCCEEDED)
        process.wait_for("action=notify_stuck")
        (tmp_path / "go").touch()
        wait_until(lambda: "deactivated finish hangs: SUCCESSFUL, stored as SUCCESSFUL" in journal())


def test_async_slot_survives_a_cancel_while_it_sends_task_finished(enqueue, journal, tmp_path):
    enqueue("report_tenants_async", "finish hangs")

    with running_worker(concurrency=2):
        wait_until(lambda: "finish hangs" in journal())
        wait_for_state(enqueue("cancel_all_asyncio_tasks", None), JobState.SUCCEEDED)
        (tmp_path / "go").touch()
        jobs = [enqueue("report_tenants_async", f"tenant {number}") for number in range(6)]
        outputs = [wait_for_state(job, JobState.SUCCEEDED).output for job in jobs]

    assert outputs == [[f"tenant {number}"] * 3 for number in range(6)]


@pytest.mark.only_on("postgres", "mysql")
def test_task_finished_waits_until_the_outcome_can_be_written(enqueue, journal, tmp_path):
    job = enqueue("wait_for_go_file", "acme")

    with running_worker(concurrency=2):
        wait_until(journal)
        with rows_locked(job):
            (tmp_path / "go").touch()
            wait_for_state(enqueue("report_tenants", None), JobState.SUCCEEDED)
            assert journal() == ["activated acme", "ran None"]
        wait_until(lambda: "deactivated acme: SUCCESSFUL, stored as SUCCESSFUL" in journal())


def test_task_that_ends_during_a_shutdown_still_sends_task_finished(enqueue, journal, tmp_path):
    enqueue("wait_for_go_file", "acme")

    with running_worker() as process:
        wait_until((tmp_path / "waiting").exists)
        process.send(signal.SIGTERM)
        process.wait_for("action=worker_stopping")
        (tmp_path / "go").touch()
        assert process.wait() == 0

    assert journal()[-1] == "deactivated acme: SUCCESSFUL, stored as SUCCESSFUL"


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("name", WAITING_TASKS)
def test_receiver_of_task_finished_can_query_if_the_database_restarts_before_the_settle(
    server, server_alias, enqueue, journal, tmp_path, name
):
    Entry.objects.using(server_alias).all().delete()
    job = enqueue(name, "start writes", using=server_alias)
    # Otherwise a slow restart would hide the dead connection, which is closed once it counts as idle.
    overrides = {"django_backwave.worker.database.connections.IDLE_TIMEOUT_SECONDS": 3600}

    with running_worker(overrides=overrides, **server_environment(server)) as process:
        wait_until((tmp_path / "waiting").exists)
        query_column(server_alias, "BEGIN")
        query_column(server_alias, f"LOCK TABLE {Job._meta.db_table}")
        (tmp_path / "go").touch()
        wait_until(lambda: query_column(server_alias, "SELECT 1 FROM pg_locks WHERE NOT granted"))
        server.restart("immediate")
        connections[server_alias].close()
        process.wait_for("action=attempt_ended", f"job={job.pk}")
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert journal()[1:] == ["deactivated start writes: SUCCESSFUL, stored as SUCCESSFUL"]


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("name", WAITING_TASKS)
def test_shutdown_ends_although_a_slot_waits_for_a_database_that_is_down(
    server, server_alias, enqueue, journal, tmp_path, name
):
    enqueue(name, "acme", using=server_alias)

    with running_worker("--shutdown-timeout=1", **server_environment(server)) as process:
        wait_until((tmp_path / "waiting").exists)
        server.stop()
        try:
            (tmp_path / "go").touch()
            process.wait_for("action=database_trouble")
            process.send(signal.SIGTERM)
            process.wait()
        finally:
            server.start()

    assert process.lines_with("action=worker_stopped")
    assert journal() == ["activated acme"]


def test_async_task_that_is_cancelled_during_its_receivers_deactivates_its_tenant(enqueue, journal, tmp_path):
    enqueue("report_tenants_async", "start hangs", max_attempts=1)

    with running_worker(concurrency=2) as process:
        wait_until(journal)
        wait_for_state(enqueue("cancel_all_asyncio_tasks", None), JobState.SUCCEEDED)
        (tmp_path / "go").touch()
        process.wait_for("action=attempt_ended", "report_tenants_async")
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert journal() == ["activated start hangs", "deactivated start hangs: FAILED, stored as FAILED"]


@pytest.mark.only_on("sqlite")
def test_atomic_task_that_is_handed_back_finishes_once_and_leaves_no_tenant(enqueue, journal, tmp_path):
    overrides = {"django_backwave.worker.running.execution.HAND_BACK_AFTER_SECONDS": 0}
    enqueue("keep_atomic_jobs_waiting", None)

    with running_worker(concurrency=2, overrides=overrides) as process:
        wait_until((tmp_path / "waiting").exists)
        job = enqueue("write_atomically", "acme")
        process.wait_for(f"job={job.pk}", "outcome=released")
        in_same_slot = wait_for_state(enqueue("report_tenants", None, priority=1), JobState.SUCCEEDED)
        (tmp_path / "go").touch()
        assert wait_for_state(job, JobState.SUCCEEDED).output == ["acme", "acme", "acme", True]
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert in_same_slot.output == NO_TENANT
    assert journal().count("activated acme") > 1
    assert sum(line.startswith("deactivated") for line in journal()) == 1
