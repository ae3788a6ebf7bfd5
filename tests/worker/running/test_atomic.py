"""Atomic jobs and marks in real workers: killed, frozen and cut off within (G7)."""

from __future__ import annotations

import signal
import time
from urllib.parse import urlsplit

import pytest
from django.db import connection, connections, transaction
from django.tasks.signals import task_finished

from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.outcome import BUSY_CAUSE, Cancelled, Released
from django_backwave.core.protocol import SettleVerdict, StopReason
from django_backwave.core.states import JobState
from django_backwave.models import Job, Mark
from django_backwave.store.operate.actions import cancel
from django_backwave.store.settle import atomic
from django_backwave.worker.reporting.reporter import Reporter
from django_backwave.worker.running import execution
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.outcomes import BUSY_DELAY_SECONDS
from django_backwave.worker.running.state import ResolvedHandler, SharedAttemptSettings
from tests.app.models import Entry
from tests.support.factories import (
    NOW,
    WORKER,
    claimed_job,
    job_row,
    make_report,
    second_connection,
    settle_reports,
)
from tests.support.processes import WAIT_TIMEOUT, read_journal, wait_until
from tests.support.tcp_proxy import Proxy
from tests.worker import atomic_handlers as _atomics  # noqa: F401 - its handlers run in this process, too
from tests.worker import support
from tests.worker.running.atomic_support import (
    BlockingAtomicJob,
    committed_attempts,
    enqueue,
    run_worker,
    worker,
    worker_frozen_in_transaction,
)
from tests.worker.support import (
    SHORT_LEASE,
    attempt_history,
    end_lease,
    freeze_past_the_lease,
    reload_job,
    wait_for_state,
)

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), pytest.mark.repeat_on("postgres")]


def job_state_and_attempts(job):
    return reload_job(job).job_state, attempt_history(job), committed_attempts()


# Killed, frozen, cut off.


@pytest.mark.repeat_on("postgres", "mysql")
def test_worker_frozen_in_context_atomic_past_its_lease_causes_no_duplicate_writes(tmp_path):
    """SQLite has one lock for all, so that there nobody takes over until it wakes up."""
    with worker_frozen_in_transaction(tmp_path / "job", "atomic.write_in_block") as (frozen, held):
        if connection.vendor != "sqlite":
            assert run_worker("--drain").code == 0
            assert job_state_and_attempts(held.job) == (
                JobState.SUCCEEDED,
                [(1, "abandoned"), (2, "succeeded")],
                [2],
            )
        held.go()
        frozen.send(signal.SIGCONT)
        if connection.vendor == "sqlite":
            wait_for_state(held.job, JobState.SUCCEEDED)
        else:
            frozen.wait_for(f"job={held.job.pk}", "attempt=1", "outcome=stale")

    if connection.vendor == "sqlite":
        assert job_state_and_attempts(held.job) == (JobState.SUCCEEDED, [(1, "succeeded")], [1])
    else:
        assert job_state_and_attempts(held.job) == (
            JobState.SUCCEEDED,
            [(1, "abandoned"), (2, "succeeded")],
            [2],
        )
        assert reload_job(held.job).output == "attempt 2"


@pytest.mark.only_on("postgres", "mysql")
def test_a_cancel_that_the_handler_has_not_noticed_does_not_stop_its_success(tmp_path):
    """G8."""
    with worker("--poll", "0.1") as process:
        held = BlockingAtomicJob(tmp_path / "job")
        held.wait_for("started 1")
        cancel([held.job.pk], using="default")
        held.go()
        process.wait_for(f"job={held.job.pk}", "outcome=succeeded")

    assert job_state_and_attempts(held.job) == (JobState.SUCCEEDED, [(1, "succeeded")], [1])


def test_graceful_shutdown_lets_an_atomic_job_commit(tmp_path):
    """G11."""
    with worker("--poll", "0.1") as process:
        held = BlockingAtomicJob(tmp_path / "job")
        held.wait_for("started 1")
        process.send(signal.SIGTERM)
        process.wait_for("action=worker_stopping")
        held.go()
        assert process.wait() == 0

    assert job_state_and_attempts(held.job) == (JobState.SUCCEEDED, [(1, "succeeded")], [1])


# A COMMIT whose reply is lost.


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("landed", [True, False])
def test_a_commit_whose_reply_is_lost_is_resolved_by_the_history(tmp_path, landed):
    url = urlsplit(support.processes.child_environment()["BACKWAVE_TEST_POSTGRES_URL"])
    with Proxy(url.port) as proxy:
        through = url._replace(netloc=url.netloc.replace(f":{url.port}", f":{proxy.port}")).geturl()
        with worker("--poll", "0.1", "--lease", "30", BACKWAVE_TEST_DATABASE_URL=through) as process:
            held = BlockingAtomicJob(tmp_path / "job")
            held.wait_for("started 1")
            proxy.swallow(b"COMMIT", after=b"SET CONSTRAINTS", forward=landed)
            held.go()
            wait_until(proxy.swallowed.is_set)
            if landed:
                wait_for_state(held.job, JobState.SUCCEEDED)
            proxy.cut()
            proxy.restore()
            if landed:
                process.wait_for(f"job={held.job.pk}", "outcome=succeeded", "note=error_after_commit")
            else:
                process.wait_for(f"job={held.job.pk}", "attempt=1", "outcome=failed")
                # After a back-off of some seconds, and what is left of those after a lost database.
                wait_until(lambda: reload_job(held.job).job_state is JobState.SUCCEEDED)

    if landed:
        assert job_state_and_attempts(held.job) == (JobState.SUCCEEDED, [(1, "succeeded")], [1])
        assert reload_job(held.job).output == "attempt 1"
    else:
        assert job_state_and_attempts(held.job) == (
            JobState.SUCCEEDED,
            [(1, "failed"), (2, "succeeded")],
            [2],
        )


# How a handler may end.

ENDS = {
    "raise": (JobState.DEAD_LETTERED, "ValueError: no stock"),
    "snooze": (JobState.READY, ""),
    "give up": (JobState.DEAD_LETTERED, "GiveUp: no such order"),
    "not json": (JobState.DEAD_LETTERED, "InvalidOutput: Unsupported type object"),
    "too large": (JobState.DEAD_LETTERED, "InvalidOutput: The output of"),
    "rollback": (JobState.DEAD_LETTERED, "NotAtomic: The transaction on 'default' was marked"),
    "close": (JobState.DEAD_LETTERED, "NotAtomic: The handler closed the connection"),
    "durable": (JobState.DEAD_LETTERED, "RuntimeError: A durable atomic block cannot be nested"),
    "deferred": (JobState.DEAD_LETTERED, "IntegrityError: "),
    "exit": (JobState.DEAD_LETTERED, "SystemExit: 3"),
    "once": (JobState.DEAD_LETTERED, "NotOnce: context.once('charge') in"),
    "nested": (
        JobState.DEAD_LETTERED,
        "NotAtomic: tests.worker.atomic_handlers.write_and_end_with is atomic as a whole",
    ),
    "stop": (JobState.SUCCEEDED, ""),  # nobody has told it to
    "callback": (JobState.SUCCEEDED, ""),
}


def test_atomic_job_commits_its_writes_only_if_it_succeeds(tmp_path):
    jobs = {how: enqueue("atomic.write_and_end_with", tmp_path, how, max_attempts=1) for how in ENDS}

    process = run_worker("--drain")

    found = {
        how: (reload_job(job).job_state, reload_job(job).cause[: len(ENDS[how][1])])
        for how, job in jobs.items()
    }
    assert found == ENDS
    keys = set(Entry.objects.values_list("key", flat=True))
    succeeded = {how for how, (state, _) in ENDS.items() if state is JobState.SUCCEEDED}
    assert keys == {f"{jobs[how].pk} 1" for how in succeeded}
    for how, job in jobs.items():
        words = {"snooze": "snoozed"}.get(how, "succeeded" if how in succeeded else "failed")
        assert attempt_history(job) == [(1, words)], how
    assert process.lines_with(f"job={jobs['callback'].pk}", "outcome=succeeded", "note=error_after_commit")
    assert process.lines_with("RuntimeError: in a callback after the commit")
    assert not process.lines_with("action=transaction_left_open")


# After a block.


@pytest.mark.parametrize(
    ("then", "words"),
    [
        ("", "the value that it returned"),
        ("raise", "RuntimeError: after the block"),
        ("again", "has completed its job already: context.atomic() works once"),
    ],
)
def test_return_value_or_error_after_context_atomic_is_only_logged(tmp_path, then, words):
    (tmp_path / "go").touch()
    job = enqueue("atomic.write_in_block", tmp_path, then)

    process = run_worker("--drain")

    assert job_state_and_attempts(job) == (JobState.SUCCEEDED, [(1, "succeeded")], [1])
    assert reload_job(job).output == "attempt 1"
    assert process.lines_with("WARNING", "action=after_completion", f"job={job.pk}")
    assert process.lines_with(words)


@pytest.mark.only_on("postgres")
def test_output_of_a_rolled_back_context_atomic_is_neither_stored_nor_signalled():
    """A foreign key is checked at the end of the block, when its output has been taken."""
    job = claimed_job(name="atomic.catch_failed_commit", now=None)
    switch = StopSwitch(lease_ends=60.0, clock=lambda: 0.0)
    execution = Execution(
        job, ResolvedHandler.for_name(job.name), SharedAttemptSettings(WORKER, "default"), switch, 0.0
    )
    reporter, heard = Reporter(), []
    reporter.start()

    def receive(sender, task_result, **_):
        heard.append(task_result.return_value)

    task_finished.connect(receive)
    try:
        [verdict] = settle_reports(execution.run(), now=None)
        reporter.report_settled([(execution, verdict)], grace=0.0)
        reporter.stop(WAIT_TIMEOUT)
    finally:
        task_finished.disconnect(receive)

    assert [job_row(job).output] == heard == ["of the handler"]


def test_context_atomic_ends_the_lease_but_keeps_the_slot_until_the_handler_returns(tmp_path):
    with worker(*SHORT_LEASE, "--concurrency", "1") as process:
        (tmp_path / "job").mkdir()
        (tmp_path / "job" / "go").touch()
        job = enqueue("atomic.write_in_block", tmp_path / "job", "hold")
        row = wait_for_state(job, JobState.SUCCEEDED)
        assert row.lease_expires_at is None
        next_one = enqueue("atomic.write_and_end_with", tmp_path, "callback")
        time.sleep(5.2)  # the lease would be over by now
        assert not process.lines_with("action=lease_expired")
        assert reload_job(next_one).job_state is JobState.READY, "its slot is still taken"
        (tmp_path / "job" / "end").touch()
        wait_for_state(next_one, JobState.SUCCEEDED)

    assert attempt_history(job) == [(1, "succeeded")]
    assert read_journal(tmp_path / "job" / "journal")[1:] == ["after the block 1", "lost False"]


# SQLite's one lock.


@pytest.mark.only_on("sqlite")
def test_concurrent_atomic_jobs_on_sqlite_cause_no_lock_errors(tmp_path):
    (tmp_path / "go").touch()
    jobs = [enqueue("atomic.write_and_wait", tmp_path) for _ in range(8)]

    process = run_worker("--drain", "--concurrency", "4")

    # Not the attempt's number: on a slow machine a job gives up its slot after five seconds, unstarted.
    assert [[outcome for _, outcome in attempt_history(job)] for job in jobs] == [["succeeded"]] * 8
    assert not process.lines_with("database is locked")


@pytest.mark.only_on("sqlite")
def test_atomic_job_is_released_without_a_failure_if_sqlite_is_locked_at_begin(tmp_path, monkeypatch, caplog):
    job = claimed_job(
        name="atomic.write_and_end_with", payload=support._payload([tmp_path, "callback"]), now=None
    )
    switch = StopSwitch(lease_ends=60.0, clock=lambda: 0.0)
    execution = Execution(
        job, ResolvedHandler.for_name(job.name), SharedAttemptSettings(WORKER, "default"), switch, 0.0
    )
    connection.close()
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "timeout", 0.2)

    with second_connection() as other, transaction.atomic(using=other):
        report = execution.run()

    connection.close()
    assert report.outcome == Released(BUSY_DELAY_SECONDS, BUSY_CAUSE)
    assert report.started_after is None
    assert "action=atomic_put_off" in caplog.text
    assert settle_reports(report, now=None) == [SettleVerdict.APPLIED]
    row = job_row(job)
    assert (row.job_state, row.failures) == (JobState.READY, 0)
    assert row.due_at > job.claimed_at
    assert read_journal(tmp_path / "journal") == []


@pytest.fixture
def atomic_job_waiting_for_lock(tmp_path, monkeypatch):
    """An atomic job while another one of this process has the database to itself, and its switch."""
    monkeypatch.setattr(atomic, "WAIT_CALLBACK_SECONDS", 0.01)
    job = claimed_job(
        name="atomic.write_and_end_with", payload=support._payload([tmp_path, "callback"]), now=None
    )
    switch = StopSwitch(lease_ends=60.0, clock=lambda: 0.0)
    with atomic._get_writer_lock("default").hold(bool):
        yield Execution(
            job, ResolvedHandler.for_name(job.name), SharedAttemptSettings(WORKER, "default"), switch, 0.0
        )
    assert read_journal(tmp_path / "journal") == []


@pytest.mark.only_on("sqlite")
def test_atomic_job_waiting_too_long_for_the_writer_lock_is_released(
    atomic_job_waiting_for_lock, monkeypatch
):
    """It keeps its place in the queue, and a crash or a stop cannot cost it a failure."""
    monkeypatch.setattr(execution, "HAND_BACK_AFTER_SECONDS", 0.05)

    report = atomic_job_waiting_for_lock.run()

    assert (report.outcome, report.started_after) == (Released(), None)


@pytest.mark.only_on("sqlite")
def test_atomic_job_waiting_for_the_writer_lock_can_be_cancelled(atomic_job_waiting_for_lock):
    atomic_job_waiting_for_lock.request_stop(StopReason.CANCEL)

    report = atomic_job_waiting_for_lock.run()

    assert (report.outcome, report.started_after) == (Cancelled(), None)


# Marks.


@pytest.mark.parametrize(
    ("dies", "expected"),
    [
        ("", ["1 first=True done=False result=None", "charged"]),
        (
            "after",
            [
                "1 first=True done=False result=None",
                "charged",
                "2 first=False done=True result={'receipt': 'R-1'}",
            ],
        ),
        (
            "within",
            [
                "1 first=True done=False result=None",
                "charged",
                "2 first=False done=False result=None",
            ],
        ),
    ],
)
def test_context_once_reports_first_done_and_result_after_a_worker_crash(tmp_path, dies, expected):
    job = enqueue("once.charge", tmp_path, dies)
    if dies:
        assert run_worker("--drain", "--poll", "0.1").code == -signal.SIGKILL
        end_lease(job)
    assert run_worker("--drain", "--poll", "0.1").code == 0

    assert read_journal(tmp_path / "journal") == expected
    assert reload_job(job).job_state is JobState.SUCCEEDED
    assert reload_job(job).output == (None if dies == "within" else {"receipt": "R-1"})
    [mark] = Mark.objects.all()
    assert mark.done_at is not None


def test_exception_in_context_once_leaves_it_started_but_not_done(tmp_path):
    job = enqueue("once.charge", tmp_path, "raise", max_attempts=1)

    run_worker("--drain")

    assert reload_job(job).cause == "OSError: no answer"
    [mark] = Mark.objects.all()
    assert (mark.done_at, mark.result, mark.attempt) == (None, None, 1)


def test_stale_attempt_cannot_update_a_context_once_record(tmp_path):
    with worker("--poll", "0.1") as frozen:
        held = BlockingAtomicJob(tmp_path / "job", "once.charge", "hold")
        held.wait_for("started 1")
        freeze_past_the_lease(frozen, held.job)
        assert run_worker("--drain").code == 0
        before = Mark.objects.values().get()

        held.go()
        frozen.send(signal.SIGCONT)
        frozen.wait_for(f"job={held.job.pk}", "attempt=1", "outcome=stale")

    assert Mark.objects.values().get() == before
    assert (before["attempt"], before["result"]) == (2, None)
    assert attempt_history(held.job) == [(1, "abandoned"), (2, "succeeded")]


def test_async_handler_can_record_a_once_result(tmp_path):
    job = enqueue("once.async", tmp_path)

    run_worker("--drain")

    assert (reload_job(job).job_state, reload_job(job).output) == (JobState.SUCCEEDED, True)
    assert read_journal(tmp_path / "journal") == []
    assert Mark.objects.get().result is True


REFUSALS = {
    "transaction": (
        "NotOnce: context.once('charge') in tests.worker.atomic_handlers.misuse_once: a transaction is open"
    ),
    "block": (
        "NotOnce: context.once('charge') in tests.worker.atomic_handlers.misuse_once: a transaction is open"
    ),
    "late transaction": (
        "NotOnce: context.once('charge') in tests.worker.atomic_handlers.misuse_once: a transaction"
    ),
    "no name": "InvalidJob: The name in context.once(name) must have 1 to 100 characters",
    "long name": "InvalidJob: The name in context.once(name) must have 1 to 100 characters",
    "result": "InvalidOutput: Unsupported type object",
    "large result": "InvalidOutput: The result of context.once('charge') is",
}


def test_context_once_misuse_fails_the_job_with_the_reason(tmp_path):
    jobs = {how: enqueue("once.misuse", how, max_attempts=1) for how in REFUSALS}

    run_worker("--drain")

    causes = {how: reload_job(job).cause[: len(REFUSALS[how])] for how, job in jobs.items()}
    assert causes == REFUSALS
    marked = set(Mark.objects.values_list("job_id", flat=True))
    assert marked == {jobs[how].pk for how in ("late transaction", "result", "large result")}
    assert not Mark.objects.exclude(done_at=None).exists()


@pytest.mark.only_on("sqlite")
def test_context_atomic_on_sqlite_succeeds_even_after_outlasting_its_lease():
    """Nobody else can write meanwhile, so nobody can take the job."""
    job = enqueue("atomic.write_and_sleep_in_block", 6.0)

    assert run_worker("--drain", *SHORT_LEASE).code == 0

    assert attempt_history(job) == [(1, "succeeded")]


@pytest.mark.only_on("sqlite")
def test_commit_blocked_by_a_sqlite_reader_raises_database_busy_and_rolls_back(monkeypatch):
    """Without WAL a reader keeps it."""
    job = claimed_job()
    connection.close()
    options = connection.settings_dict["OPTIONS"]
    monkeypatch.setitem(options, "timeout", 0.1)
    monkeypatch.setitem(options, "init_command", "PRAGMA journal_mode=DELETE")
    gate = atomic.CompletionState()
    try:
        with second_connection() as reader, connections[reader].cursor() as cursor:
            cursor.execute("BEGIN")
            cursor.execute("SELECT id FROM django_backwave_job")
            with (
                pytest.raises(atomic.DatabaseBusy, match="the commit was refused"),
                atomic.atomic_job_transaction(
                    gate, job, worker=WORKER, report=lambda: make_report(job), using="default", now=NOW
                ),
            ):
                Entry.objects.create(key="x", value="y")
            assert not gate.written
    finally:
        connection.close()
    assert reload_job(Job.objects.get(pk=job.job_id)).job_state is JobState.RUNNING
    assert not Entry.objects.exists()
