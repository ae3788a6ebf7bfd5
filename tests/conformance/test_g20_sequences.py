"""G20: a job starts only after every earlier job of its sequence has succeeded or dropped out."""

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from django.db import connection, connections, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_backwave import enqueue_many, operations
from django_backwave.core.protocol import SettleVerdict
from django_backwave.models import Job, JobSequence, SequenceEntry
from django_backwave.store.database.locking import limit_lock_wait
from django_backwave.store.maintenance import retention
from django_backwave.testing import run_jobs
from tests.store.latches.support import enqueue_job, start_job
from tests.store.sequences.support import atomic, job_states, limited, plain, planned_errors, sweep
from tests.support.factories import OTHER_WORKER, make_report, settle_reports

pytestmark = [pytest.mark.guarantee("G20"), pytest.mark.django_db(transaction=True)]


@pytest.fixture
def run_in_thread():
    """Run a function on another connection."""
    with ThreadPoolExecutor(1) as pool:
        yield pool.submit
        pool.submit(connections.close_all)


def run_and_get_ids():
    return [run.result.id for run in run_jobs(raise_errors=False)]


def test_the_order_holds_across_handlers_queues_and_priorities():
    jobs = [plain.enqueue("a"), atomic.enqueue("a"), limited.enqueue("a")]
    jobs += enqueue_many(plain.using(priority=100), [(("a",), {})] * 3)

    assert job_states(*jobs) == [job.state.label for job in jobs] == ["ready", *["waiting"] * 5]
    assert run_and_get_ids() == [job.id for job in jobs]
    sweep()
    assert (SequenceEntry.objects.count(), JobSequence.objects.count()) == (0, 0)


def test_enqueue_many_makes_only_the_first_job_of_each_sequence_ready():
    jobs = enqueue_many(plain, [((customer,), {}) for customer in "abab"])

    assert job_states(*jobs) == ["ready", "ready", "waiting", "waiting"]


@pytest.mark.parametrize("task", [plain, atomic])
def test_a_success_frees_the_next_job_without_a_sweep(task):
    jobs = [task.enqueue("a") for _ in range(3)]

    run_jobs(limit=1)

    assert job_states(*jobs) == ["succeeded", "ready", "waiting"]


def test_no_prune_lets_a_job_pass_a_dead_letter():
    jobs = [plain.enqueue("a") for _ in range(2)]
    planned_errors.append("dead")
    run_and_get_ids()

    retention.prune(keep_done=0, keep_dead=0, using="default", now=timezone.now() + timedelta(days=99))
    sweep()

    assert job_states(*jobs) == ["dead-lettered", "waiting"]


@pytest.mark.parametrize("fate", ["retry", "snooze", "dead"])
def test_unsuccessful_first_job_blocks_only_its_own_sequence(fate):
    head, second, other = plain.enqueue("a"), plain.enqueue("a"), plain.enqueue("b")
    planned_errors.append(fate)

    assert run_and_get_ids() == [head.id, other.id]
    assert job_states(second, plain.enqueue("a")) == ["waiting", "waiting"]


def test_stale_report_does_not_unblock_the_next_job(clock):
    head, second = enqueue_job(sequence="a"), enqueue_job(sequence="a")

    assert settle_reports(make_report(start_job(head)), worker=OTHER_WORKER) == [SettleVerdict.STALE]
    sweep()
    assert job_states(head, second) == ["running", "waiting"]


def test_a_requeued_dead_letter_keeps_its_position_and_a_cancelled_job_goes_to_the_end():
    head, second, third = (plain.enqueue("a") for _ in range(3))
    planned_errors.append("dead")
    run_and_get_ids()
    second.cancel()
    assert job_states(third) == ["waiting"]

    operations.requeue([second.id, head.id])

    assert job_states(head, second, third) == ["ready", "waiting", "waiting"]
    assert run_and_get_ids() == [head.id, third.id, second.id]


def test_a_cancel_and_a_discard_free_the_next_job_without_a_sweep():
    first, second, third = (plain.enqueue("a") for _ in range(3))

    first.cancel()
    assert job_states(second, third) == ["ready", "waiting"]
    planned_errors.append("dead")
    run_and_get_ids()
    second.discard()
    assert job_states(third) == ["ready"]


def test_the_sweep_frees_the_job_after_one_that_was_deleted():
    head, second, third = (plain.enqueue("a") for _ in range(3))
    Job.objects.filter(pk=head.id).delete()

    sweep()

    assert job_states(second, third) == ["ready", "waiting"]


def test_run_now_keeps_the_order_and_returns_in_sequence():
    _, second = plain.enqueue("a"), plain.enqueue("a")

    assert list(operations.run_now([second.id]).values()) == [operations.RescheduleResult.IN_SEQUENCE]
    assert job_states(second) == ["waiting"]


def test_sequence_enqueue_rolls_back_fully_and_needs_no_on_commit_callback():
    with transaction.atomic():
        assert job_states(plain.enqueue("a"), plain.enqueue("a")) == ["ready", "waiting"]
        assert connection.run_on_commit == []
        transaction.set_rollback(True)

    assert (Job.objects.count(), SequenceEntry.objects.count(), JobSequence.objects.count()) == (0, 0, 0)


def test_other_jobs_never_touch_the_tables_of_sequences():
    with CaptureQueriesContext(connection) as queries:
        first, second = enqueue_job(), enqueue_job(key="k")
        first.cancel()
        first.requeue()
        operations.run_now([second.id])
        run_jobs(limit=2)

    assert job_states(first, second) == ["succeeded", "succeeded"]
    tables = (JobSequence._meta.db_table, SequenceEntry._meta.db_table)
    assert [each["sql"] for each in queries if any(table in each["sql"] for table in tables)] == []


@pytest.mark.needs("row_locks")
@pytest.mark.parametrize("commits", [True, False])
def test_enqueue_waits_for_an_uncommitted_enqueue_in_the_same_sequence(run_in_thread, commits):
    has_begun = threading.Event()

    def enqueue(seconds):
        with transaction.atomic(), limit_lock_wait(seconds, "default"):
            has_begun.set()
            return plain.enqueue("a")

    plain.enqueue("a").cancel()  # the sequence's row exists, so no insert of it is waited for
    with transaction.atomic():
        first = plain.enqueue("a")
        assert job_states(run_in_thread(plain.enqueue, "b").result(90)) == ["ready"]
        assert "lock" in str(run_in_thread(enqueue, 0.1).exception(90)).lower()
        has_begun.clear()
        second = run_in_thread(enqueue, 90)
        has_begun.wait(90)
        transaction.set_rollback(not commits)

    assert job_states(second.result(90)) == ["waiting" if commits else "ready"]
    assert (first.id in run_and_get_ids()) == commits


@pytest.mark.needs("row_locks")
def test_uncommitted_enqueue_blocks_no_earlier_job_and_runs_after_commit(run_in_thread):
    enqueue_many(plain, [(("a",), {})] * 3)
    with transaction.atomic():
        last = plain.enqueue("a")
        assert len(run_in_thread(run_jobs).result(90)) == 3
        run_in_thread(sweep).result(90)

    assert run_and_get_ids() == [last.id]
