"""What a worker under load asks for in its turn: outcomes written and jobs claimed, some ahead of a slot."""

from __future__ import annotations

import pytest
from django.db import DatabaseError, connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave.core.outcome import InDoubt, Released, Snoozed, Succeeded
from django_backwave.core.protocol import QueuePosition, SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job
from django_backwave.store.claim.claim import claim as store_claim
from django_backwave.store.common.claim_types import ClaimRequest, ClaimResult
from django_backwave.store.settle.settle import settle_and_claim
from tests.store.races import needs_row_locks, race_in_rounds, rows_locked
from tests.store.settle.support import UNSTORABLE_SUCCESS, history_table_missing, refusing_unstorable_text
from tests.support.factories import (
    FAILED,
    LEASE,
    NOW,
    OTHER_WORKER,
    UNROUTABLE_GRACE,
    WORKER,
    attempt_outcomes,
    attempts_of,
    claimed_job,
    job_row,
    make_report,
    now_plus,
    ready_job,
    second_connection,
    settle_reports,
    snapshot_tables,
)

pytestmark = pytest.mark.django_db
committing = pytest.mark.django_db(transaction=True)

APPLIED, CANCELLED, LOCKED, STALE = (
    SettleVerdict.APPLIED,
    SettleVerdict.CANCELLED,
    SettleVerdict.LOCKED,
    SettleVerdict.STALE,
)


#: What a job may have that keeps it from waiting for a slot.
HASTY = {
    "a failure": {"failures": 1},
    "its last attempt": {"max_attempts": 1},
    "a time to start": {"expires_at": now_plus(60)},
}
each_kind = pytest.mark.parametrize("columns", HASTY.values(), ids=HASTY)


def make_claim_request(limit=9, slots=None, *, queue="default", **options):
    return ClaimRequest(queue, limit, limit if slots is None else slots, LEASE, **options)


def claim_jobs(limit=9, slots=None, *, worker=WORKER, using="default", now=NOW, **options):
    return store_claim(make_claim_request(limit, slots, **options), worker=worker, using=using, now=now)


def settle_then_claim(reports, request, *, worker=WORKER, using="default", now=NOW):
    """Settle and take; return the verdicts in the reports' order, and what was taken."""
    verdicts, taken = settle_and_claim(
        reports, request, worker=worker, unroutable_grace=UNROUTABLE_GRACE, using=using, now=now
    )
    return [verdicts[each.job.key] for each in reports], taken


def job_ids(jobs):
    return [job.job_id for job in jobs]


# Ahead of the slots.


@each_kind
def test_non_prefetchable_jobs_are_claimed_only_for_free_slots(columns):
    """A crash costs what was claimed a failure, begun or not: nobody's last one, and none of a poison job."""
    hasty, patient = [ready_job(**columns) for _ in range(3)], [ready_job() for _ in range(3)]

    taken = claim_jobs(limit=6, slots=2)

    assert job_ids(taken.jobs) == [job.pk for job in (*hasty[:2], *patient)]
    assert [job.may_prefetch for job in taken.jobs] == [False] * 2 + [True] * 3
    assert taken.skipped == 1
    left = job_row(hasty[2])
    assert (left.job_state, left.attempt, left.worker, left.lease_expires_at) == (JobState.READY, 0, "", None)


@each_kind
def test_non_prefetchable_jobs_are_untouched_without_a_free_slot(columns):
    jobs = [ready_job(**columns) for _ in range(3)]
    before = snapshot_tables()

    taken = claim_jobs(limit=2, slots=0)

    assert taken == ClaimResult([], [], skipped=2)
    assert snapshot_tables() == before, "and nothing of them is written"
    assert job_ids(claim_jobs(limit=3).jobs) == [job.pk for job in jobs]


@each_kind
def test_no_job_is_skipped_when_there_are_enough_slots(columns):
    ready_job(**columns), ready_job(), ready_job(**columns)

    taken = claim_jobs(limit=3)

    assert (len(taken.jobs), taken.skipped) == (3, 0)


def test_free_slots_go_to_non_prefetchable_jobs_in_queue_order():
    """Over all priorities; those passed over count for the limit, so that a claim reads no more than that."""
    last = ready_job(failures=1, priority=-1)
    second = ready_job(failures=1, due_at=now_plus(-1))
    patient = ready_job(due_at=now_plus(-2))
    first = ready_job(failures=1, priority=5)
    beyond = ready_job(priority=-1)

    taken = claim_jobs(limit=4, slots=2)

    assert job_ids(taken.jobs) == [first.pk, patient.pk, second.pk]
    assert taken.skipped == 1
    assert {job_row(job).job_state for job in (last, beyond)} == {JobState.READY}


def test_expired_job_does_not_use_up_a_slot():
    late = ready_job(expires_at=now_plus(-1))
    job = ready_job(failures=1)

    taken = claim_jobs(limit=5, slots=1)

    assert (job_ids(taken.jobs), job_ids(taken.expired), taken.skipped) == ([job.pk], [late.pk], 0)
    assert job_row(late).job_state is JobState.CANCELLED


def test_released_job_is_prefetchable_but_a_failed_job_is_not():
    """Also one whose first attempt cost no failure: only those that never failed may."""
    handed_back, failed = claimed_job(queue="default"), claimed_job(queue="default")
    settle_reports(make_report(handed_back, Released()), make_report(failed, FAILED))

    taken = claim_jobs(limit=9, slots=0, now=now_plus(60))

    assert job_ids(taken.jobs) == [handed_back.job_id]
    assert taken.skipped == 1


def test_slot_limit_applies_together_with_skip_names():
    ready_job(name="a"), ready_job(name="a", failures=1)
    patient, hasty = ready_job(name="b"), [ready_job(name="b", failures=1) for _ in range(2)]

    taken = claim_jobs(limit=9, slots=1, skip_names=("a",))

    assert job_ids(taken.jobs) == [patient.pk, hasty[0].pk]
    assert taken.skipped == 1


@committing
def test_skipped_jobs_can_be_claimed_by_another_worker():
    """Neither locked nor changed, once the claim has answered; and nobody gets what the first has taken."""
    needs_row_locks()
    hasty, patient = [ready_job(failures=1) for _ in range(2)], [ready_job() for _ in range(2)]
    first = claim_jobs(limit=9, slots=0)
    assert (job_ids(first.jobs), first.skipped) == ([job.pk for job in patient], 2)

    with second_connection() as other:
        second = claim_jobs(limit=9, worker=OTHER_WORKER, using=other)

    assert job_ids(second.jobs) == [job.pk for job in hasty]


@committing
def test_concurrent_claims_take_different_jobs_without_blocking():
    """G3: what one has taken ahead, and holds, the other leaves alone without waiting for it."""
    needs_row_locks()
    jobs = [ready_job(failures=number % 2) for number in range(8)]
    with second_connection() as other, transaction.atomic(using=other):
        first = claim_jobs(limit=4, slots=1, worker=OTHER_WORKER, using=other)
        assert (job_ids(first.jobs), first.skipped) == ([jobs[0].pk, jobs[1].pk, jobs[2].pk], 1)

        second = claim_jobs(limit=4, slots=4)

    assert set(job_ids(second.jobs)) <= {job.pk for job in jobs[3:]}
    assert len(second.jobs) == 4


@committing
@pytest.mark.slow
def test_racing_workers_with_few_slots_never_get_the_same_job():
    """G3."""
    jobs = [ready_job(failures=number % 3 % 2) for number in range(120)]

    def work(worker):
        return lambda number: claim_jobs(limit=5, slots=number % 3, worker=worker)

    shares = race_in_rounds(20, work(WORKER), work(OTHER_WORKER))

    got = [job.job_id for share in shares for taken in share for job in taken.jobs]
    got += job_ids(claim_jobs(limit=200).jobs)
    assert sorted(got) == sorted(job.pk for job in jobs)


# Behind a watermark: a hint for PostgreSQL. Elsewhere it may be left alone, and never hides a job.

on_postgres = pytest.mark.only_on("postgres")


def queue_position(job):
    return QueuePosition(job.priority, job.due_at, job.pk)


@on_postgres
def test_claim_takes_only_jobs_after_the_start_after_position():
    before, at, behind = (ready_job(due_at=now_plus(due)) for due in (-3, -2, -1))

    assert job_ids(claim_jobs(start_after=(queue_position(at),)).jobs) == [behind.pk]
    assert job_ids(claim_jobs().jobs) == [before.pk, at.pk]


@on_postgres
def test_start_after_breaks_due_time_ties_by_id():
    first, second, third = (ready_job(due_at=now_plus(-1)) for _ in range(3))

    assert job_ids(claim_jobs(start_after=(queue_position(second),)).jobs) == [third.pk]
    assert {job_row(job).job_state for job in (first, second)} == {JobState.READY}


def test_claim_fills_up_from_more_queues():
    one = ready_job(queue="default")
    mail = [ready_job(queue="mail", priority=5), ready_job(queue="mail", priority=1)]
    report = ready_job(queue="reports", priority=9)
    ready_job(queue="others", priority=9)
    ready_job(queue="mail", due_at=now_plus(60), priority=9)

    taken = claim_jobs(9, more_queues=("mail", "reports", "nobody"))

    assert job_ids(taken.jobs) == [one.pk, *(job.pk for job in mail), report.pk]
    assert {job.queue for job in taken.jobs} == {"default", "mail", "reports"}


def test_the_limit_holds_for_all_queues_together():
    first = [ready_job(queue="default") for _ in range(2)]
    other = [ready_job(queue="mail", priority=9) for _ in range(3)]

    assert job_ids(claim_jobs(4, more_queues=("mail",)).jobs) == [job.pk for job in [*first, *other[:2]]]
    assert job_ids(claim_jobs(4, more_queues=("mail",)).jobs) == [other[2].pk]


def test_a_queue_is_emptied_before_the_next():
    """Else what is due below a priority of which nothing is waits while another queue is busy."""
    ready_job(queue="default", due_at=now_plus(60), priority=9)
    low = ready_job(queue="default")
    for _ in range(3):
        ready_job(queue="mail")

    assert job_ids(claim_jobs(1, more_queues=("mail",)).jobs) == [low.pk]


def test_slot_limit_is_shared_by_all_queues_of_a_claim():
    first, second = ready_job(queue="default", max_attempts=1), ready_job(queue="mail", max_attempts=1)
    ahead = ready_job(queue="mail")

    taken = claim_jobs(9, 1, more_queues=("mail",))

    assert (job_ids(taken.jobs), taken.skipped) == ([first.pk, ahead.pk], 1)
    assert job_row(second).state == JobState.READY


def test_start_after_applies_only_to_the_first_queue():
    jobs = [ready_job(queue="default") for _ in range(2)]
    other = ready_job(queue="mail")
    [seen] = claim_jobs(1).jobs

    taken = claim_jobs(9, start_after=(queue_position(jobs[1]),), more_queues=("mail",))

    hidden = [] if connection.vendor == "postgresql" else [jobs[1].pk]  # elsewhere a place is no hint
    assert seen.job_id == jobs[0].pk
    assert job_ids(taken.jobs) == [*hidden, other.pk]


@on_postgres
def test_start_after_applies_only_to_its_own_priority():
    """A job that comes in with another one is seen by the very next claim."""
    high, low = ready_job(priority=5, due_at=now_plus(-9)), ready_job(priority=-5, due_at=now_plus(-9))
    hidden, last = ready_job(due_at=now_plus(-9)), ready_job(due_at=now_plus(-1))

    taken = claim_jobs(start_after=(queue_position(hidden),))

    assert job_ids(taken.jobs) == [high.pk, last.pk, low.pk]
    assert job_row(hidden).job_state is JobState.READY


@on_postgres
def test_start_after_for_a_priority_without_jobs_is_ignored():
    job = ready_job()

    assert job_ids(
        claim_jobs(start_after=(QueuePosition(7, NOW, job.pk), QueuePosition(-7, NOW, job.pk))).jobs
    ) == [job.pk]


@on_postgres
def test_slot_limit_applies_together_with_start_after():
    hidden = ready_job(failures=1)
    hasty, patient = [ready_job(failures=1) for _ in range(2)], ready_job()

    taken = claim_jobs(limit=9, slots=1, start_after=(queue_position(hidden),))

    assert (job_ids(taken.jobs), taken.skipped) == ([hasty[0].pk, patient.pk], 1)


def test_start_after_applies_together_with_skip_names():
    """They are not those of full claims, but of looks: everything before them was of a paused name."""
    ready_job(name="a", due_at=now_plus(-3)), ready_job(name="a", due_at=now_plus(-2))
    first, second = ready_job(name="b", due_at=now_plus(-2)), ready_job(name="b", due_at=now_plus(-1))

    taken = claim_jobs(start_after=(queue_position(first),), skip_names=("a",))

    assert job_ids(taken.jobs) == [second.pk]
    assert job_ids(claim_jobs(skip_names=("a",)).jobs) == [first.pk]


# Both in one.


def mixed_reports_and_verdicts(worker=WORKER):
    """Return reports of every kind, and the verdicts that they should get."""
    good, old, other, bare = claimed_job(), claimed_job(), claimed_job(), claimed_job()
    cancelled, won, snoozed = claimed_job(), claimed_job(), claimed_job()
    Job.objects.filter(pk__in=[cancelled.job_id, won.job_id]).update(cancel_requested_at=NOW)
    settle_reports(make_report(before := claimed_job()))
    return {
        make_report(good, Succeeded('{"a":1}'), tags=(("order", "7"),), progress="[1]"): APPLIED,
        make_report(old._replace(attempt=7)): STALE,
        make_report(other, FAILED): APPLIED,
        make_report(bare, Released(), started_after=None): APPLIED,
        make_report(cancelled, FAILED): CANCELLED,
        make_report(won): APPLIED,
        make_report(snoozed, Snoozed(30)): APPLIED,
        make_report(before, sent_before=True): APPLIED,
    }


def snapshot_jobs_and_attempts(jobs):
    """Return what jobs' rows and histories say, without what differs from one run to the next."""
    rows = [
        {
            name: value
            for name, value in Job.objects.filter(pk=job.job_id).values().get().items()
            if name not in ("id", "queue")
        }
        for job in jobs
    ]
    return rows, [attempt_outcomes(job) for job in jobs]


def test_settle_and_claim_matches_a_separate_settle_and_claim():
    """G5, G8: the same verdicts, rows and history; and the same jobs, in the same order."""
    parts = []
    for queue in ("one", "two"):
        reports = mixed_reports_and_verdicts()
        for number in range(4):
            ready_job(queue=queue, failures=number % 2, priority=number)
        ready_job(queue=queue, expires_at=now_plus(-1), priority=9)
        parts.append((reports, make_claim_request(4, 1, queue=queue)))

    (reports, wanted), (others, same) = parts
    verdicts, taken = settle_then_claim(list(reports), wanted)
    plain, took = settle_reports(*others), store_claim(same, worker=WORKER, using="default", now=NOW)
    results = [(verdicts, taken, reports), (plain, took, others)]

    assert verdicts == plain == list(reports.values())
    assert taken.skipped == took.skipped == 1
    assert (len(taken.expired), len(took.expired)) == (1, 1)
    shape = [
        [(job.priority, job.failures, job.may_prefetch, job.attempt) for job in r[1].jobs] for r in results
    ]
    assert shape[0] == shape[1] == [(3, 1, False, 1), (2, 0, True, 1)]
    one, two = (snapshot_jobs_and_attempts([each.job for each in some]) for _, _, some in results)
    assert one == two


def test_settle_and_claim_returns_stale_for_a_settled_attempt():
    """G4."""
    stale = make_report(claimed_job())
    settle_reports(stale)
    before = snapshot_tables()

    assert settle_then_claim([stale], make_claim_request())[0] == [STALE]
    assert snapshot_tables() == before


def test_job_released_by_settle_and_claim_is_reclaimed_exactly_once():
    """Where both are one statement. Elsewhere it may be; in either case it is one worker's, or READY."""
    job = claimed_job(queue="default", now=now_plus(-1))

    verdicts, taken = settle_then_claim([make_report(job, Released())], make_claim_request())

    assert verdicts == [APPLIED]
    assert job_row(job).job_state is (JobState.RUNNING if taken.jobs else JobState.READY)
    assert job_ids(taken.jobs + claim_jobs().jobs) == [job.job_id]


@on_postgres
def test_settle_and_claim_is_one_statement():
    """G12: one round trip, and no transaction around it, whatever is in it."""
    jobs = [claimed_job() for _ in range(5)]
    for number in range(5):
        ready_job(failures=number % 2)

    with CaptureQueriesContext(connection) as queries:
        verdicts, taken = settle_then_claim(
            [make_report(job) for job in jobs],
            make_claim_request(4, 1, start_after=(QueuePosition(0, now_plus(-9), jobs[0].job_id),)),
        )

    assert (verdicts, len(taken.jobs), taken.skipped) == ([APPLIED] * 5, 3, 1)
    statements = [query["sql"] for query in queries if "SAVEPOINT" not in query["sql"]]
    assert len(statements) == 1, statements


@on_postgres
@committing
def test_settle_and_claim_in_autocommit_is_one_query():
    job, _ = claimed_job(), ready_job()

    with CaptureQueriesContext(connection) as queries:
        settle_then_claim([make_report(job)], make_claim_request())

    assert len(queries) == 1, [query["sql"] for query in queries]


@pytest.mark.parametrize("position", [0, 1, 2])
def test_outcome_refused_by_the_database_does_not_prevent_the_claim(position):
    """The others are written, the refused one is a failure, and the jobs are claimed once."""
    jobs = [claimed_job() for _ in range(3)]
    given = [Succeeded("1")] * 3
    given[position] = UNSTORABLE_SUCCESS
    due = [ready_job() for _ in range(2)]

    with refusing_unstorable_text():
        reports = [*map(make_report, jobs, given, strict=True)]
        verdicts, taken = settle_then_claim(reports, make_claim_request())

    assert verdicts.pop(position) is SettleVerdict.REFUSED
    assert verdicts == [APPLIED] * 2
    assert job_ids(taken.jobs) == [job.pk for job in due]
    assert {job_row(job).attempt for job in due} == {1}
    refused = jobs.pop(position)
    assert [job_row(job).output for job in jobs] == [1, 1]
    [attempt] = attempts_of(refused)
    assert attempt.message.startswith("The database refused to store this attempt's outcome: ")


@pytest.mark.parametrize("landed", [True, False])
def test_a_commit_in_doubt_is_looked_up_before_the_claim(landed):
    """G7: the history decides, as in a settle by itself."""
    job, due = claimed_job(), ready_job()
    if landed:
        settle_reports(make_report(job))
    doubtful = make_report(job, InDoubt(FAILED.error))

    verdicts, taken = settle_then_claim([doubtful], make_claim_request())

    assert verdicts == [SettleVerdict.LANDED if landed else APPLIED]
    assert attempt_outcomes(job) == [(1, "succeeded" if landed else "failed")]
    assert job_ids(taken.jobs) == [due.pk]


@committing
def test_failed_settle_and_claim_changes_nothing():
    """G5: on PostgreSQL neither half; elsewhere the settle fails first, and nothing is claimed."""
    job = claimed_job()
    ready_job()
    before = snapshot_tables()

    with history_table_missing(), pytest.raises(DatabaseError):
        settle_then_claim([make_report(job)], make_claim_request())

    assert snapshot_tables() == before
    assert settle_then_claim([make_report(job)], make_claim_request())[0] == [APPLIED]


NO_CLAIMS = f"""
    CREATE FUNCTION no_claims() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN RAISE EXCEPTION 'no claims today'; END $$;
    CREATE TRIGGER no_claims BEFORE UPDATE ON {Job._meta.db_table} FOR EACH ROW
      WHEN (NEW.state = {JobState.RUNNING}) EXECUTE FUNCTION no_claims()
"""


@on_postgres
def test_failed_claim_rolls_back_the_settle():
    """G5: both are one statement, so what a worker has no answer to has not been written by half."""
    job = claimed_job()
    ready_job()
    before = snapshot_tables()
    with connection.cursor() as cursor:
        cursor.execute(NO_CLAIMS)

    with pytest.raises(DatabaseError, match="no claims today"):
        settle_then_claim([make_report(job)], make_claim_request())

    assert snapshot_tables() == before


@committing
def test_a_locked_row_delays_neither_the_others_nor_the_claim():
    """It is LOCKED and tried again; a locked job that is due is passed over."""
    good, stuck = claimed_job(), claimed_job()
    held, due = ready_job(), ready_job()

    with rows_locked(stuck, held):
        verdicts, taken = settle_then_claim([make_report(good), make_report(stuck)], make_claim_request())

    assert verdicts == [APPLIED, LOCKED]
    assert job_ids(taken.jobs) == [due.pk]
    assert settle_then_claim([make_report(stuck)], make_claim_request())[0] == [APPLIED]


def test_settle_and_claim_refuses_another_workers_report_but_still_claims():
    """G4: the fence stands in a turn as well; but what is due is for everybody."""
    job, due = claimed_job(), ready_job()

    verdicts, taken = settle_then_claim([make_report(job)], make_claim_request(), worker=OTHER_WORKER)

    assert verdicts == [STALE]
    assert (job_row(job).job_state, job_row(job).worker) == (JobState.RUNNING, WORKER)
    assert (job_ids(taken.jobs), job_row(due).worker) == ([due.pk], OTHER_WORKER)
    assert not Attempt.objects.exists()


def test_settle_and_claim_returns_stale_at_lease_expiry():
    """G4: from the very instant."""
    job = claimed_job()

    assert settle_then_claim([make_report(job)], make_claim_request(), now=now_plus(LEASE))[0] == [STALE]


@committing
@pytest.mark.slow
def test_concurrent_settle_and_claim_calls_finish_each_job_once():
    """G3, G5."""
    for _ in range(100):
        ready_job()

    def work(worker):
        reports = []

        def one(_):
            verdicts, taken = settle_then_claim(reports, make_claim_request(4, 2), worker=worker)
            assert set(verdicts) <= {APPLIED}
            reports[:] = [make_report(job) for job in taken.jobs]
            return len(verdicts)

        return one

    shares = race_in_rounds(30, work(WORKER), work(OTHER_WORKER))

    assert sum(map(sum, shares)) == 100
    assert Job.objects.filter(state=JobState.SUCCEEDED, attempt=1).count() == 100
    assert Attempt.objects.count() == 100
