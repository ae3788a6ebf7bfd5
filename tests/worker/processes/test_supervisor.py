"""``backwave_worker --processes N``: children that die, hang, grow or do not start, and the supervisor."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
import threading
import time
from contextlib import contextmanager
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, transaction

from django_backwave import why
from django_backwave.core.policy import Backoff
from django_backwave.core.states import JobState
from django_backwave.models import Job, Worker
from django_backwave.worker.processes import dead_workers, supervisor
from django_backwave.worker.processes.dead_workers import DeadWorkers
from django_backwave.worker.processes.supervisor import Supervisor
from tests.support import processes
from tests.support.databases import child_environment
from tests.support.factories import claimed_job, job_row, ready_job
from tests.support.processes import is_alive, read_journal, wait_until
from tests.worker.project import touch_until_reloaded
from tests.worker.support import (
    SETTINGS,
    BlockingJob,
    attempt_history,
    enqueue,
    enqueue_many,
    reload_job,
    run_worker,
    wait_for_state,
)

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

# Leases outlast each of these tests: whatever runs again here has not waited for one to lapse.
ONE = ("--processes", "1", "--poll", "0.1")
TWO = ("--processes", "2", "--poll", "0.1")
UNRULY = {"BACKWAVE_TEST_MODULES": "tests.worker.supervisor_handlers"}


@contextmanager
def supervised_workers(*arguments, children=2, **environment):
    """Run a worker with children, and wait until all of them have started."""
    arguments = ("backwave_worker", *(arguments or TWO))
    with processes.running_command(*arguments, DJANGO_SETTINGS_MODULE=SETTINGS, **environment) as process:
        wait_until(lambda: len(started_worker_pids(process)) >= children or not process.running, what=process)
        assert process.running, process
        yield process


def started_worker_pids(process):
    """Return the processes of all workers that have started so far, in order."""
    return [
        int(re.search(r"worker=[^:]+:(\d+):", line)[1])
        for line in process.lines_with("action=worker_started")
    ]


def enqueue_faulty_job(handler, *args, **options):
    payload = json.dumps({"args": args, "kwargs": {}})
    return ready_job(now=None, name=f"tests.worker.supervisor_handlers.{handler}", payload=payload, **options)


def count_lock_waiters(cursor):
    table = Job._meta.db_table
    cursor.execute("SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = %s::regclass", [table])
    return cursor.fetchone()[0]


def wait_for_first_attempt_pid(held):
    """Return the process in which the first attempt of a `wait_in_first_attempt` has started."""
    wait_until(lambda: held.journal, what=held.folder)
    return int(held.journal[0].removeprefix("started 1 in "))


# Ordered ends.


def test_sigterm_stops_all_children_gracefully_and_releases_their_jobs(tmp_path):
    """G11: what they hold goes back at the price of no failure."""
    with supervised_workers(*TWO, "--shutdown-timeout", "0.2") as process:
        held = [BlockingJob(tmp_path / str(n), "wait_for_go_file_or_stop") for n in range(2)]
        for each in held:
            each.wait_for("started 1")
        children = started_worker_pids(process)
        assert len({process.pid, *children}) == 3
        wait_until(lambda: Worker.objects.count() == 2)

        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert [attempt_history(each.job) for each in held] == [[(1, "released")]] * 2
    assert {reload_job(each.job).failures for each in held} == {0}
    assert process.lines_with("action=supervisor_stopping", "reason=SIGTERM", "children=2")
    assert process.lines_with("action=supervisor_stopped", "code=0")
    assert not process.lines_with("action=child_died")
    assert not [pid for pid in children if is_alive(pid)]
    assert Worker.objects.count() == 0


def test_signalling_supervisor_and_children_together_is_one_graceful_shutdown(tmp_path):
    """As Ctrl-C sends it, and systemd by default: no child takes it for the second one."""
    with supervised_workers(*TWO, "--shutdown-timeout", "0.2") as process:
        held = BlockingJob(tmp_path / "job", "wait_for_go_file_or_stop")
        held.wait_for("started 1")

        for pid in (process.pid, *started_worker_pids(process)):
            os.kill(pid, signal.SIGINT)
            os.kill(pid, signal.SIGTERM)  # a wrapper may pass on what it gets
        assert process.wait() == 0

    assert attempt_history(held.job) == [(1, "released")]
    assert not process.lines_with("action=worker_killed")


def test_a_second_signal_kills_all(tmp_path):
    with supervised_workers() as process:
        held = BlockingJob(tmp_path / "job")
        held.wait_for("started 1")
        process.send(signal.SIGINT)
        process.wait_for("action=supervisor_stopping", "reason=SIGINT")
        process.send_until_exit(signal.SIGINT)
        assert process.wait() == 128 + signal.SIGINT
        wait_until(lambda: not [pid for pid in started_worker_pids(process) if is_alive(pid)])

    assert process.lines_with("action=worker_killed", "reason=second_signal")
    assert reload_job(held.job).job_state is JobState.RUNNING


def test_supervisor_releases_a_stuck_handlers_job_after_its_process_exits():
    """G11: only the end of the process proves that the handler has stopped."""
    with supervised_workers(*ONE, "--shutdown-timeout", "0.1", children=1) as process:
        deaf = enqueue("sleep_for_ever")
        wait_until(lambda: reload_job(deaf).started_at)
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    row = reload_job(deaf)
    assert (row.job_state, row.failures, row.worker) == (JobState.READY, 0, "")
    assert attempt_history(deaf) == [(1, "released")]
    assert process.lines_with("action=handler_stuck", "until the supervisor ends its lease")
    assert process.lines_with("action=released_after_end", f"job={deaf.pk}", "attempt=1", "next=ready")


def test_attempt_interrupted_before_its_first_heartbeat_is_recorded_as_released(tmp_path):
    arguments = (*TWO, "--shutdown-timeout", "0", "--lease", "3000")
    with supervised_workers(*arguments, BACKWAVE_TEST_BEAT_EVERY="1000") as process:
        wait_until(lambda: Worker.objects.count() == 2)  # both have had their only heartbeat
        held = BlockingJob(tmp_path / "job")
        held.wait_for("started 1")
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert (reload_job(held.job).job_state, reload_job(held.job).failures) == (JobState.READY, 0)
    assert attempt_history(held.job) == [(1, "released")]


def test_max_jobs_recycles_children_without_losing_jobs(tmp_path):
    enqueue_many("write_to_journal", [(tmp_path / "journal", str(n)) for n in range(20)])

    process = run_worker(*TWO, "--drain", "--concurrency", "2", "--max-jobs", "6")

    assert process.code == 0, process
    assert sorted(read_journal(tmp_path / "journal"), key=int) == [str(n) for n in range(20)]
    # Of the last eight jobs each child may get four.
    assert len(process.lines_with("action=child_ended", "recycled=True")) >= 2
    assert set(Job.objects.values_list("state", "failures")) == {(JobState.SUCCEEDED.value, 0)}


def test_child_over_max_memory_is_recycled_after_its_job_finishes(tmp_path):
    """Its own jobs are waited for, and others go on in a fresh process."""
    arguments = ("--processes", "1", "--max-memory", "150", "--poll", "0.1")
    with supervised_workers(*arguments, children=1, **UNRULY) as process:
        big = enqueue_faulty_job("allocate_and_keep_memory", 200)
        large = wait_for_state(big, JobState.SUCCEEDED).output
        process.wait_for("action=memory_reached", f":{large}:", "limit=150")
        process.wait_for("action=child_ended", f":{large}:", "recycled=True")
        wait_until(lambda: len(started_worker_pids(process)) == 2, what=process)
        process.send(signal.SIGTERM)
        assert process.wait() == 0

    assert not process.lines_with("action=child_died")
    assert attempt_history(big) == [(1, "succeeded")]


def test_why_names_the_job_that_keeps_a_worker_from_being_recycled(tmp_path):
    arguments = ("--processes", "1", "--max-memory", "150", "--poll", "0.1")
    with supervised_workers(*arguments, children=1, **UNRULY) as process:
        long = BlockingJob(tmp_path / "long")
        long.wait_for("started 1")
        enqueue_faulty_job("allocate_and_keep_memory", 200)
        process.wait_for("action=memory_reached")
        wait_until(lambda: Worker.objects.get().concurrency == 1)
        waiting = enqueue("write_to_journal", tmp_path / "journal", "mail")
        wait_until(lambda: reload_job(long.job).started_at)

        [said] = why(waiting.pk).reasons
        assert (said.code, said.values["job"]) == ("slots-busy", str(long.job.pk))

        long.go()
        wait_for_state(waiting, JobState.SUCCEEDED)


def test_children_repeat_the_supervisors_command_line(tmp_path):
    """Not only `manage.py`: what the interpreter and Django were told holds for them, too."""
    enqueue("write_to_journal", tmp_path / "journal", "done")
    told = ["-X", "importtime", "-m", "django", "backwave_worker", *TWO, "--drain", "--settings", SETTINGS]
    environment = child_environment()
    del environment["DJANGO_SETTINGS_MODULE"]
    process = processes.Process([sys.executable, *told], environment)
    try:
        assert process.wait() == 0
    finally:
        process.end()

    assert len(process.lines_with("action=worker_started")) == 2
    assert len(process.lines_with("action=child_ended", "recycled=False")) == 2
    assert len(process.lines_with("import time:", "django_backwave.worker.processes.supervisor")) == 3
    assert read_journal(tmp_path / "journal") == ["done"]


def test_reload_restarts_all_children_after_a_code_change(tmp_path):
    """`--reload` replaces the supervisor; its children end in order before that."""
    module = tmp_path / "edited.py"
    module.write_text("from django_backwave import job\n\n\n@job\ndef first(): ...\n")
    environment = {
        "BACKWAVE_TEST_DEBUG": "yes",
        "BACKWAVE_TEST_MODULES": "edited",
        "PYTHONPATH": os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")]),
    }
    with supervised_workers(*TWO, "--reload", **environment) as process:
        before = started_worker_pids(process)
        held = BlockingJob(tmp_path / "held", "wait_for_go_file_or_stop")
        held.wait_for("started 1")
        module.write_text(module.read_text() + "\n\n@job\ndef second(): ...\n")

        wait_until(lambda: touch_until_reloaded(process, module), what=process)
        new = ("action=worker_started", "edited.second")
        wait_until(lambda: len(process.lines_with(*new)) == 2, what=process)
        held.wait_for("started 2")
        held.go()
        assert not [pid for pid in before if is_alive(pid)]
    assert attempt_history(held.job)[0] == (1, "released")
    wait_until(lambda: not [pid for pid in started_worker_pids(process) if is_alive(pid)])


# Deaths.


def test_a_killed_childs_job_runs_again_long_before_its_lease_ends(tmp_path):
    """G2, G6: its death proves that its code has stopped."""
    with supervised_workers() as process:
        held = BlockingJob(tmp_path / "job", "wait_in_first_attempt")
        killed = wait_for_first_attempt_pid(held)
        end = reload_job(held.job).lease_expires_at
        os.kill(killed, signal.SIGKILL)

        row = wait_for_state(held.job, JobState.SUCCEEDED)
        assert datetime.now(UTC) < end
        process.wait_for("ERROR", "action=child_died", f":{killed}:", "signal=SIGKILL", "deaths=1")
        wait_until(lambda: len(started_worker_pids(process)) == 3, what=process)
        wait_until(lambda: not Worker.objects.filter(pid=killed).exists())

    assert (row.attempt, row.failures) == (2, 1)
    assert attempt_history(held.job) == [(1, "abandoned"), (2, "succeeded")]
    assert process.lines_with("action=lease_expired", f"job={held.job.pk}", "attempt=1", "next=ready")


def test_job_that_exits_its_worker_with_code_0_is_abandoned():
    """G6: the exit code 0 is no report of an ordered stop, or such a job would loop for ever."""
    with supervised_workers(*ONE, children=1, **UNRULY) as process:
        poison = enqueue_faulty_job("exit_process", max_attempts=1)
        wait_for_state(poison, JobState.DEAD_LETTERED)
        process.wait_for("action=child_died", "code=0")

    assert attempt_history(poison) == [(1, "abandoned")]


def test_drain_continues_after_a_child_dies(tmp_path):
    poison = enqueue("kill_own_process", tmp_path / "journal", max_attempts=2)

    process = run_worker(*TWO, "--drain")

    assert process.code == 0, process
    assert reload_job(poison).job_state is JobState.DEAD_LETTERED
    assert attempt_history(poison) == [(1, "abandoned"), (2, "abandoned")]


@contextmanager
def block_both_workers_on_lock(process):
    """Hold a lock for which both children have come to wait: others may read the jobs, and not write."""
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"LOCK TABLE {Job._meta.db_table} IN SHARE MODE")
        wait_until(lambda: count_lock_waiters(cursor) == 2, what=process)
        yield


@pytest.mark.only_on("postgres")
def test_a_claim_that_commits_after_its_childs_death_is_found(tmp_path):
    """The server carries on with what it was sent, and nobody is there to take the jobs."""
    with supervised_workers() as process:
        children = started_worker_pids(process)
        announced = Worker.objects.filter(pid__in=children)
        wait_until(lambda: announced.count() == 2)
        # Who has not prepared its claim waits for the lock with that, and then with nothing that commits.
        first = enqueue("write_to_journal", tmp_path / "first", "done", due_in=1.0)
        with block_both_workers_on_lock(process):
            pass
        wait_for_state(first, JobState.SUCCEEDED)
        job = enqueue("write_to_journal", tmp_path / "journal", "done", due_in=1.0)
        with block_both_workers_on_lock(process):
            for pid in children:
                os.kill(pid, signal.SIGKILL)
            # Withdrawn after the first look at what they left, which has found nothing.
            wait_until(lambda: announced.count() == 0, what=process)
        row = wait_for_state(job, JobState.SUCCEEDED)
        process.wait_for("action=lease_expired", f"job={job.pk}", "attempt=1", "next=ready")

    assert (row.attempt, row.failures) == (2, 1)
    assert read_journal(tmp_path / "journal") == ["done"], "the first attempt has never begun"


@pytest.mark.only_on("sqlite", "mysql")
def test_a_child_that_is_killed_within_its_claim_has_taken_nothing(tmp_path):
    """G2: the claim's transaction goes with it."""
    environment = {
        **UNRULY,
        "BACKWAVE_TEST_KILL_AT": "claim: group taken",
        "BACKWAVE_TEST_KILLED": str(tmp_path / "killed"),
    }
    with supervised_workers(*ONE, children=1, **environment) as process:
        job = enqueue("write_to_journal", tmp_path / "journal", "done")
        row = wait_for_state(job, JobState.SUCCEEDED)
        process.wait_for("action=child_died", "signal=SIGKILL")

    assert (row.attempt, row.failures) == (1, 0)
    assert read_journal(tmp_path / "journal") == ["done"]


# Starts.


def test_supervisor_exits_if_its_first_child_fails_to_start():
    """One message, not one for each child, and nothing that loops."""
    process = run_worker(*TWO, BACKWAVE_TEST_MODULES="tests.worker.failing_import")

    assert process.code == 1
    assert len(process.lines_with("this module is broken")) >= 1
    assert len(process.lines_with("'tests.worker.failing_import'", "failed while it was imported")) == 1
    assert process.lines_with("CRITICAL", "action=child_not_started", "code=1", "it is not tried again")
    assert not process.lines_with("action=worker_started")


def test_child_that_fails_to_restart_is_retried_with_backoff(tmp_path):
    """As after a deploy that broke the code on the disk, with workers that still run the old one."""
    unfit = tmp_path / "unfit"
    with supervised_workers(**UNRULY, BACKWAVE_TEST_UNFIT=str(unfit)) as process:
        first, second = started_worker_pids(process)
        unfit.touch()
        os.kill(first, signal.SIGKILL)
        process.wait_for("action=child_died", "signal=SIGKILL", "deaths=1", "restart_in=1.0")
        [waiting] = [process.wait_for("ERROR", "action=child_not_started", "code=1", "deaths=2")]
        assert 1.0 <= float(re.search(r"restart_in=([\d.]+)", waiting)[1]) <= 2.0
        unfit.unlink()

        wait_until(lambda: len(started_worker_pids(process)) == 3, what=process)
        assert is_alive(second)
        done = enqueue("write_to_journal", tmp_path / "journal", "done")
        wait_for_state(done, JobState.SUCCEEDED)


def test_max_memory_below_the_startup_size_is_refused():
    process = run_worker("--max-memory", "5")

    assert process.code == 1
    assert process.lines_with(
        "CommandError: --max-memory 5 is too little: this process has", "before its first job"
    )


def test_multiple_processes_are_refused_under_call_command():
    with pytest.raises(CommandError, match="several shards start this process's command"):
        call_command("backwave_worker", "--processes", "2")


@pytest.mark.parametrize(
    ("option", "value", "rule"),
    [
        ("--processes", "0", "must be a whole number between 1 and 256, got '0'"),
        ("--processes", "many", "must be a whole number between 1 and 256, got 'many'"),
        ("--max-memory", "0", "must be a whole number of megabytes between 1 and 1,048,576, got '0'"),
        ("--max-memory", "1.5", "must be a whole number of megabytes between 1 and 1,048,576, got '1.5'"),
        ("--max-memory", "512M", "must be a whole number of megabytes between 1 and 1,048,576, got '512M'"),
    ],
)
def test_invalid_processes_and_max_memory_values_are_refused(option, value, rule):
    with pytest.raises(CommandError, match=f"argument {option}: {rule}"):
        call_command("backwave_worker", option, value)


def test_unsupervised_worker_exits_with_0_at_max_memory():
    """With 0, so that a service manager starts a fresh one."""
    big = enqueue_faulty_job("allocate_and_keep_memory", 200)
    process = run_worker("--max-memory", "150", "--poll", "0.1", **UNRULY)

    assert process.code == 0
    assert reload_job(big).output == process.pid
    assert not process.lines_with("action=supervisor")


# The supervisor's own death.


def test_no_child_outlives_a_killed_supervisor(tmp_path):
    """None goes on claiming, and what they held goes back."""
    with supervised_workers(*TWO, "--shutdown-timeout", "0.2") as process:
        held = BlockingJob(tmp_path / "job", "wait_for_go_file_or_stop")
        held.wait_for("started 1")
        children = started_worker_pids(process)

        process.send(signal.SIGKILL)
        assert process.wait() == -signal.SIGKILL
        wait_until(lambda: not [pid for pid in children if is_alive(pid)])
        late = enqueue("write_to_journal", tmp_path / "journal", "late")

    assert len(process.lines_with("action=worker_stopped")) == 2
    assert attempt_history(held.job) == [(1, "released")]
    assert reload_job(late).job_state is JobState.READY


# In this process: the supervisor alone, with children that are no workers.

SAY = "import os, socket, sys, time\nline = socket.socket(fileno=int(os.environ['BACKWAVE_LINE']))\n"


@contextmanager
def supervisor_in_thread(code, number=1, **options):
    """Run a supervisor in a thread, over children that run this code."""
    options = {"using": "default", "lease": 60.0, "shutdown_timeout": 0.0} | options
    one = Supervisor(number, [sys.executable, "-c", SAY + code], **options)
    codes = []
    thread = threading.Thread(target=lambda: codes.append(one.run()))
    thread.start()
    try:
        yield one, codes
    finally:
        one.stop()
        thread.join(processes.WAIT_TIMEOUT)


def test_child_that_ignores_the_stop_request_is_killed(monkeypatch, caplog):
    monkeypatch.setattr(supervisor, "max_stop_seconds", lambda _: 0.1)
    monkeypatch.setattr(supervisor, "KILL_GRACE_SECONDS", 0.1)
    with supervisor_in_thread("line.send(b'started host:1:deaf\\n'); time.sleep(60)") as (one, codes):
        wait_until(lambda: one._any_child_started)
        one.stop()
        wait_until(lambda: codes)

    assert codes == [1]
    assert "action=child_killed worker=host:1:deaf" in caplog.text


def test_a_child_that_makes_no_progress_is_killed_and_replaced(monkeypatch, caplog):
    """Such as one whose handler is in code that never lets another thread run."""
    monkeypatch.setattr(supervisor, "FROZEN_GRACE_SECONDS", 0.1)
    monkeypatch.setattr(supervisor, "HUNG_AFTER_SECONDS", 0.1)
    with supervisor_in_thread("line.send(b'started host:1:frozen\\n'); time.sleep(60)", lease=0.1):
        wait_until(lambda: "action=child_died worker=host:1:frozen signal=SIGKILL" in caplog.text)
    assert "action=child_frozen worker=host:1:frozen" in caplog.text


def test_frozen_child_is_not_killed_while_it_holds_a_valid_lease(monkeypatch, caplog):
    """C code that keeps the interpreter to itself is given one, and killed it would begin anew, for ever."""
    monkeypatch.setattr(supervisor, "FROZEN_GRACE_SECONDS", 0.1)
    monkeypatch.setattr(supervisor, "HUNG_AFTER_SECONDS", 0.1)
    claimed_job(worker="host:1:busy", lease=600.0, now=None)
    with supervisor_in_thread("line.send(b'started host:1:busy\\n'); time.sleep(1); sys.exit(7)", lease=0.1):
        wait_until(lambda: "action=child_died worker=host:1:busy" in caplog.text)
    assert "action=child_died worker=host:1:busy code=7" in caplog.text


def test_dead_childs_job_becomes_ready_after_a_long_database_outage(monkeypatch):
    """The job's own lease may last for hours, and no sweep looks at it before."""
    monkeypatch.setattr(
        dead_workers, "configure_worker_connection", lambda *_, **__: None
    )  # this thread's is the tests'
    job = claimed_job(worker="host:1:dead", lease=3600.0, now=None)
    left = DeadWorkers(using="default", lease=60.0, jitter=lambda: 0.0)
    left.add("host:1:dead", 0.0, ordered=False)
    with monkeypatch.context() as outage:
        outage.setattr(dead_workers, "expire_dead_worker", Mock(side_effect=OperationalError("out of reach")))
        for now in (0.0, 59.0, 61.0):
            left.end_due_leases(now)

    left.end_due_leases(63.0)

    assert job_row(job).job_state is JobState.READY


def test_deaths_in_a_row_are_counted(monkeypatch, caplog):
    monkeypatch.setattr(supervisor, "RESTART_BACKOFF", Backoff(base=1.0, cap=1.0, jitter=0.0))
    with supervisor_in_thread("line.send(b'started host:1:weak\\n'); sys.exit(7)"):
        wait_until(lambda: "deaths=3" in caplog.text)
    assert "action=child_died worker=host:1:weak code=7 deaths=2 restart_in=1.0" in caplog.text


def test_nonzero_exit_after_a_reported_clean_stop_is_not_a_crash(caplog):
    """Such as a library's function at the end of the process: it concerns no job."""
    caplog.set_level("INFO", "django_backwave.worker")
    with supervisor_in_thread("line.send(b'started host:1:late\\nended\\n'); sys.exit(3)"):
        wait_until(lambda: "action=child_ended worker=host:1:late" in caplog.text)
    assert "action=child_died" not in caplog.text


def test_restart_backoff_doubles_up_to_30_seconds():
    waits = [supervisor.RESTART_BACKOFF.delay(deaths, jitter=0.0) for deaths in range(1, 8)]
    assert waits == [1, 2, 4, 8, 16, 30, 30]


def test_crash_count_resets_after_a_child_has_run_stably(monkeypatch, caplog):
    monkeypatch.setattr(supervisor, "STABLE_AFTER_SECONDS", 0.0)
    with supervisor_in_thread("line.send(b'started host:1:old\\n'); sys.exit(1)"):
        wait_until(lambda: caplog.text.count("deaths=1") == 2)
    assert "deaths=2" not in caplog.text


def test_supervisor_exits_with_1_if_the_child_command_cannot_be_executed(tmp_path, caplog):
    one = Supervisor(2, [str(tmp_path / "nothing")], using="default", lease=60.0, shutdown_timeout=0.0)
    assert one.run() == 1
    assert "action=child_not_started error='No such file or directory'" in caplog.text


@pytest.mark.parametrize(
    ("beats", "touched"),
    [((0.0, 1.0), True), ((0.0, supervisor.HUNG_AFTER_SECONDS + 1), False), ((0.0, None), False)],
    ids=["both beat", "one is silent", "one has not begun"],
)
def test_the_heartbeat_file_is_touched_while_every_child_makes_progress(tmp_path, beats, touched):
    """One probe stands for all children, so one that hangs must show in it."""
    now = time.monotonic()
    file = tmp_path / "alive"
    one = Supervisor(2, [], using="default", lease=60.0, shutdown_timeout=0.0, heartbeat_file=file)
    for seat, ago in zip(one._seats, beats, strict=True):
        seat.child = SimpleNamespace(beat_at=None if ago is None else now - ago)

    one._touch_heartbeat_file(now)

    assert file.exists() is touched


def test_heartbeat_file_keeps_being_touched_with_multiple_processes(tmp_path):
    file = tmp_path / "alive"
    with supervised_workers(*TWO, "--heartbeat-file", str(file)):
        first = wait_until(lambda: file.exists() and file.stat().st_mtime_ns)
        wait_until(lambda: file.stat().st_mtime_ns > first)
        wait_until(lambda: file.stat().st_mtime_ns > first + 10**9)
