"""On PostgreSQL, one round trip settles a sequence's job, frees the next one, and claims it."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import psycopg
import pytest
from django.db import connection, connections, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave.core.outcome import Failed, Snoozed
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import CANCELLED, READY
from django_backwave.models import Attempt, Job, SequenceEntry
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.common.sequence_rows import DEEP_SEARCH_SIZE
from django_backwave.store.database import notify
from django_backwave.store.postgres import plan_cache
from django_backwave.store.settle.settle import complete_atomic_job, settle_and_claim
from django_backwave.worker.database.sessions import configure_worker_connection
from tests.app.models import Entry
from tests.store.latches.handlers import step
from tests.store.latches.support import FATAL, settle_job, start_job
from tests.store.postgres.support import prepared_statements
from tests.store.sequences.bulk_rows import fill_sequences
from tests.store.sequences.support import job_states, plain, sweep
from tests.support.factories import ERROR, SUCCEEDED, UNROUTABLE_GRACE, WORKER, make_report, second_connection
from tests.support.processes import wait_until

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres")]


@contextmanager
def open_poller_connection(**options):
    with second_connection() as alias:
        settings = connections[alias].settings_dict
        settings["OPTIONS"] = settings["OPTIONS"] | options
        configure_worker_connection(alias, lease=3600)
        yield alias


@pytest.fixture
def poller():
    with open_poller_connection() as alias:
        yield alias


def enqueue_sequence(length):
    return [plain.enqueue("a") for _ in range(length)]


def settle_and_claim_next(job, using, outcome=SUCCEEDED, *, expected=SettleVerdict.APPLIED, **request):
    """Return the job that is claimed along with the settle, if any."""
    verdicts, result = settle_and_claim(
        [make_report(job, outcome)],
        ClaimRequest("default", 1, 1, 3600.0, **request),
        worker=WORKER,
        unroutable_grace=UNROUTABLE_GRACE,
        using=using,
    )
    assert verdicts == {job.key: expected}
    return next(iter(result.jobs), None)


def test_each_job_of_a_sequence_takes_one_round_trip(poller):
    results = enqueue_sequence(5)
    job = settle_and_claim_next(start_job(results[0]), poller)  # which prepares the statements

    with CaptureQueriesContext(connections[poller]) as sent:
        for result in results[1:]:
            assert str(job.job_id) == result.id
            job = settle_and_claim_next(job, poller)

    assert [each["sql"].split()[0] for each in sent] == ["EXECUTE"] * 4
    assert job_states(*results) == ["succeeded"] * 5
    assert not SequenceEntry.objects.exists()


@pytest.mark.parametrize(
    "options",
    [{"prepare_threshold": None}, {"cursor_factory": psycopg.Cursor}],
    ids=["turned off", "server binding"],
)
def test_the_next_job_is_claimed_without_prepared_statements(options):
    results = enqueue_sequence(3)

    with open_poller_connection(**options) as alias:
        settle_and_claim_next(start_job(results[0]), alias)
        assert not prepared_statements(alias)

    assert job_states(*results) == ["succeeded", "running", "waiting"]


def test_the_next_job_is_claimed_while_another_job_name_is_paused(poller):
    first, second = enqueue_sequence(2)

    settle_and_claim_next(start_job(first), poller, skip_names=frozenset({"other"}))

    assert job_states(second) == ["running"]


def test_the_next_job_does_not_overtake_a_due_job(poller):
    first, second = enqueue_sequence(2)
    other = step.enqueue()

    settle_and_claim_next(start_job(first), poller)

    assert job_states(other, second) == ["running", "ready"]


@pytest.mark.parametrize("outcome", [Failed(ERROR), Snoozed(3600), FATAL], ids=["retry", "snooze", "dead"])
def test_a_job_that_stays_in_its_sequence_frees_nothing(poller, outcome):
    first, second = enqueue_sequence(2)

    settle_and_claim_next(start_job(first), poller, outcome)

    assert job_states(second) == ["waiting"]
    assert SequenceEntry.objects.count() == 2


def test_a_failure_after_a_cancel_frees_the_next_job(poller):
    first, second = enqueue_sequence(2)
    job = start_job(first)
    first.cancel()

    settle_and_claim_next(job, poller, Failed(ERROR), expected=SettleVerdict.CANCELLED)

    assert job_states(first, second) == ["cancelled", "running"]


def test_a_stale_success_frees_nothing(poller):
    first, second = enqueue_sequence(2)
    job = start_job(first)
    Job.objects.filter(pk=first.id).update(worker="another")

    settle_and_claim_next(job, poller, expected=SettleVerdict.STALE)

    assert job_states(first, second) == ["running", "waiting"]


def test_a_child_that_was_enqueued_during_the_run_is_freed_without_a_sweep(poller):
    first, second = enqueue_sequence(2)
    job = start_job(first)
    child = step.using(after=first).enqueue()

    settle_and_claim_next(job, poller)

    assert job_states(first, second, child) == ["succeeded", "ready", "running"]


def test_a_new_child_does_not_let_a_lower_priority_overtake_the_next_job(poller):
    first, second = (plain.using(priority=5).enqueue("a") for _ in range(2))
    lower = step.enqueue()
    job = start_job(first)
    step.using(after=first).enqueue()

    settle_and_claim_next(job, poller)

    assert job_states(second, lower) == ["running", "ready"]


@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_jobs_child_is_due_before_the_next_job_of_its_sequence(is_atomic):
    first, second = enqueue_sequence(2)
    child = step.using(after=first).enqueue()
    job = start_job(first)

    if is_atomic:
        with transaction.atomic():
            complete_atomic_job(make_report(job), worker=WORKER, using="default")
    else:
        settle_job(job)

    assert [str(each.pk) for each in Job.objects.filter(state=READY).order_by("due_at", "pk")] == [
        child.id,
        second.id,
    ]


def test_a_wrapper_that_skips_to_the_last_result_loses_no_verdict(poller):
    first, second = enqueue_sequence(2)

    def set_audit_variable(execute, sql, params, many, context):
        result = execute(f"SELECT set_config('audit.actor', 'worker', true); {sql}", params, many, context)
        while context["cursor"].nextset():
            pass
        return result

    with connections[poller].execute_wrapper(set_audit_variable):
        settle_and_claim_next(start_job(first), poller)

    assert job_states(first, second) == ["succeeded", "running"]


def test_a_wrapper_that_appends_a_statement_is_probed_once_and_loses_no_verdict(poller):
    jobs, probes = enqueue_sequence(3), []

    def reset_audit_variable(execute, sql, params, many, context):
        probes.extend([sql] if sql.startswith("SELECT 1; ") else [])
        return execute(f"{sql}; RESET application_name", params, many, context)

    with connections[poller].execute_wrapper(reset_audit_variable):
        settle_and_claim_next(start_job(jobs[0]), poller)
        assert not plan_cache.can_fetch_together(poller)

    assert job_states(*jobs) == ["succeeded", "running", "waiting"]
    assert len(probes) <= 1


def test_a_locked_next_job_is_left_to_the_sweep_and_not_overtaken(poller):
    first, second, third = enqueue_sequence(3)
    job = start_job(first)

    with transaction.atomic():
        Job.objects.select_for_update().get(pk=second.id)
        settle_and_claim_next(job, poller)
    assert job_states(first, second, third) == ["succeeded", "waiting", "waiting"]
    sweep()

    assert job_states(second, third) == ["ready", "waiting"]


def test_expired_and_deleted_jobs_are_passed(poller):
    first, expired, deleted, last = enqueue_sequence(4)
    Job.objects.filter(pk=expired.id).update(state=CANCELLED)
    Job.objects.filter(pk=deleted.id).delete()

    settle_and_claim_next(start_job(first), poller)

    assert job_states(last) == ["running"]
    assert SequenceEntry.objects.count() == 1


def test_a_settle_deletes_a_bounded_number_of_obsolete_entries(poller):
    fill_sequences(["c:a"] * (DEEP_SEARCH_SIZE + 5), state=CANCELLED)
    first, second = enqueue_sequence(2)
    Job.objects.filter(pk=first.id).update(state=READY)

    settle_and_claim_next(start_job(first), poller)
    assert SequenceEntry.objects.count() == 7
    sweep()

    assert job_states(second) == ["ready"]


def test_workers_are_notified_of_a_next_job_that_was_not_claimed(poller):
    first = plain.enqueue("a")
    plain.using(queue_name="elsewhere").enqueue("a")
    job = start_job(first)

    with closing(connection):  # which ends the subscription
        subscription = notify.Subscription("default")
        settle_and_claim_next(job, poller)

        assert [notice.queue for notice in wait_until(subscription.read_notices)] == ["elsewhere"]


def deallocate(prefix, using):
    names = [name for name in prepared_statements(using) if name.startswith(f"backwave_{prefix}")]
    assert names
    with connections[using].cursor() as cursor:
        for name in names:
            cursor.execute(f"DEALLOCATE {name}")


@pytest.mark.parametrize("lost", ["settle_and_advance", "claim"])
def test_a_lost_prepared_statement_neither_fails_nor_repeats_a_settle(poller, lost):
    results = enqueue_sequence(5)
    job = settle_and_claim_next(start_job(results[0]), poller)
    deallocate(lost, poller)

    settle_and_claim_next(settle_and_claim_next(job, poller), poller)

    assert job_states(*results) == ["succeeded"] * 3 + ["running", "waiting"]
    assert Attempt.objects.count() == 3


def test_an_atomic_job_keeps_its_writes_if_the_prepared_advance_is_lost():
    results = enqueue_sequence(4)

    with second_connection() as alias:
        for result in results[:2]:
            job = start_job(result)
            with transaction.atomic(using=alias):
                Entry.objects.using(alias).create(key=result.id)
                assert complete_atomic_job(make_report(job), worker=WORKER, using=alias)
            if result is results[0]:
                deallocate("advance", alias)

    assert job_states(*results) == ["succeeded", "succeeded", "ready", "waiting"]
    assert Entry.objects.count() == 2


def query_value(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


def test_a_job_that_is_requeued_to_the_end_during_the_statement_is_not_freed():
    first, second, third = enqueue_sequence(3)
    job = start_job(first)

    def wait_after_taking_the_snapshot(execute, sql, *others):
        waiting = "::uuid[] FROM pg_advisory_xact_lock(1)))"
        return execute(sql.replace("::uuid[]))", waiting), *others)

    def settle_slowly():
        with closing(connection), connection.execute_wrapper(wait_after_taking_the_snapshot):
            settle_and_claim_next(job, "default")

    waiters = """SELECT count(*) FROM pg_locks l JOIN pg_database d ON d.oid = l.database
                  WHERE locktype = 'advisory' AND NOT granted AND datname = current_database()"""
    with ThreadPoolExecutor(1) as pool, transaction.atomic():
        query_value("SELECT pg_advisory_xact_lock(1)")
        settled = pool.submit(settle_slowly)
        wait_until(lambda: query_value(waiters))
        second.cancel()
        second.requeue()
    settled.result()
    sweep()

    assert job_states(third, second) == ["ready", "waiting"]
