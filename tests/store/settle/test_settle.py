"""Settle: what an outcome writes, in one transaction, and no more than once (G5, G8)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest
from django.db import DatabaseError, transaction

from django_backwave.core.bounds import KEPT_ATTEMPTS, MAX_SECONDS
from django_backwave.core.outcome import (
    SHUTDOWN_CAUSE,
    Cancelled,
    ErrorInfo,
    Failed,
    Outcome,
    Released,
    Snoozed,
    Succeeded,
    Unroutable,
)
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import AttemptOutcome, JobState
from django_backwave.models import Attempt, Job
from django_backwave.store.database.locking import is_postgres
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.operate.actions import requeue
from tests.store.races import needs_row_locks
from tests.store.settle.support import UNSTORABLE_SUCCESS, history_table_missing, refusing_unstorable_text
from tests.support.factories import (
    ERROR,
    FAILED,
    LEASE,
    NOW,
    SUCCEEDED,
    UNROUTABLE_GRACE,
    WORKER,
    attempt_outcomes,
    attempts_of,
    claim_again,
    claimed_job,
    job_row,
    make_report,
    now_plus,
    second_connection,
    settle_reports,
    snapshot_tables,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("each_engine")]
committing = pytest.mark.django_db(transaction=True)

KEPT = None  # of the due time: it stays as it was
APPLIED, STALE, LOCKED = SettleVerdict.APPLIED, SettleVerdict.STALE, SettleVerdict.LOCKED
REFUSED = SettleVerdict.REFUSED
CANCELLED = SettleVerdict.CANCELLED


@dataclass(frozen=True, kw_only=True)
class SettleCase:
    """An outcome, reported at NOW for a job with one failure of three, and what it writes."""

    outcome: Outcome
    state: JobState
    attempt: AttemptOutcome | None
    failures: int = 1
    due_in: float | None = KEPT
    cause: str = ""
    output: Any = None
    unroutable_for: float | None = None  # after the settle
    row: dict[str, Any] | None = None
    started_after: float | None = 1.0

    @property
    def job(self) -> dict[str, Any]:
        """The columns that the job had before."""
        return {"failures": 1} | (self.row or {})


S, A = JobState, AttemptOutcome
NO_ROUTE = Unroutable("no handler")
CASES = {
    "succeeded": SettleCase(
        outcome=Succeeded('{"b":1,"a":[1e22]}'),
        state=S.SUCCEEDED,
        attempt=A.SUCCEEDED,
        output={"b": 1, "a": [1e22]},
    ),
    "failed": SettleCase(
        outcome=FAILED,
        state=S.READY,
        attempt=A.FAILED,
        failures=2,
        due_in=16,
        cause="ValueError: no stock",
    ),
    "failed for the last time": SettleCase(
        outcome=FAILED,
        row={"failures": 2},
        state=S.DEAD_LETTERED,
        attempt=A.FAILED,
        failures=3,
        cause="ValueError: no stock",
    ),
    "gave up": SettleCase(
        outcome=Failed(ERROR, final=True),
        state=S.DEAD_LETTERED,
        attempt=A.FAILED,
        failures=2,
        cause="ValueError: no stock",
    ),
    "snoozed": SettleCase(outcome=Snoozed(90), state=S.READY, attempt=A.SNOOZED, due_in=90),
    "released": SettleCase(outcome=Released(), state=S.READY, attempt=A.RELEASED),
    "released before the start": SettleCase(
        outcome=Released(), started_after=None, state=S.READY, attempt=None
    ),
    "cancelled": SettleCase(
        outcome=Cancelled(), state=S.CANCELLED, attempt=A.CANCELLED, cause="cancel requested"
    ),
    "cancelled before the start": SettleCase(
        outcome=Cancelled(),
        started_after=None,
        state=S.CANCELLED,
        attempt=None,
        cause="cancel requested",
    ),
    "unroutable": SettleCase(
        outcome=NO_ROUTE,
        started_after=None,
        state=S.READY,
        attempt=A.UNROUTABLE,
        due_in=5,
        cause="no handler",
        unroutable_for=0,
    ),
    "unroutable again": SettleCase(
        outcome=NO_ROUTE,
        started_after=None,
        row={"failures": 1, "unroutable_since": now_plus(-30)},
        state=S.READY,
        attempt=None,
        due_in=30,
        cause="no handler",
        unroutable_for=30,
    ),
    "unroutable beyond the grace": SettleCase(
        outcome=NO_ROUTE,
        started_after=None,
        row={"failures": 1, "unroutable_since": now_plus(-UNROUTABLE_GRACE)},
        state=S.QUARANTINED,
        attempt=None,
        cause="no handler",
        unroutable_for=UNROUTABLE_GRACE,
    ),
    "handed back unbegun after it was unroutable": SettleCase(
        outcome=Released(),
        started_after=None,
        row={"failures": 1, "unroutable_since": now_plus(-30), "cause": "no handler"},
        state=S.READY,
        attempt=None,
        due_in=KEPT,
        cause="no handler",
        unroutable_for=30,
    ),
    "snoozed after it was unroutable": SettleCase(
        outcome=Snoozed(9),
        row={"failures": 1, "unroutable_since": now_plus(-30)},
        state=S.READY,
        attempt=A.SNOOZED,
        due_in=9,
    ),
    "succeeded after it was unroutable": SettleCase(
        outcome=SUCCEEDED,
        row={"failures": 1, "unroutable_since": now_plus(-30)},
        state=S.SUCCEEDED,
        attempt=A.SUCCEEDED,
    ),
}
every_case = pytest.mark.parametrize("case", CASES.values(), ids=CASES)


def claim_and_settle(case, **columns):
    """Claim a job one second ago, report the case's outcome now, and return its row."""
    job = claimed_job(now=now_plus(-1), **case.job | columns)
    job = job._replace(unroutable_for=None if job.unroutable_for is None else job.unroutable_for + 1)
    [verdict] = settle_reports(make_report(job, case.outcome, started_after=case.started_after))
    assert verdict is (CANCELLED if job_row(job).state == S.CANCELLED else APPLIED)
    return job_row(job)


@every_case
def test_each_outcome_writes_the_expected_job_columns(case):
    """G5, G6: an outcome writes the job's state, failures, due time, cause and output."""
    job = claim_and_settle(case)

    due = now_plus(-1) if case.due_in is KEPT else now_plus(case.due_in)
    assert (job.state, job.failures, job.due_at) == (case.state, case.failures, due)
    assert (job.cause, job.output) == (case.cause, case.output)
    since = None if case.unroutable_for is None else now_plus(-case.unroutable_for)
    assert job.unroutable_since == since
    assert job.finished_at == (NOW if case.state.is_terminal else None)
    assert (job.worker, job.lease_expires_at, job.attempt) == ("", None, 1)
    assert job.cancel_requested_at is None


@every_case
def test_after_a_cancel_request_every_outcome_but_success_cancels_the_job(case):
    """G8: once cancel is requested every outcome but success writes CANCELLED, due no more.

    What its history calls cancelled is no failure.
    """
    job = claim_and_settle(case, cancel_requested_at=now_plus(-9))

    succeeded = case.state is S.SUCCEEDED
    assert job.state == (S.SUCCEEDED if succeeded else S.CANCELLED)
    assert job.cause == ("" if succeeded else "cancel requested")
    assert (job.due_at, job.finished_at, job.failures) == (now_plus(-1), NOW, case.job["failures"])
    assert (job.output, job.cancel_requested_at) == (case.output, now_plus(-9))
    assert (job.worker, job.lease_expires_at) == ("", None)
    if case.attempt:
        assert attempt_outcomes(job) == [(1, "succeeded" if succeeded else "cancelled")]
    else:
        assert attempt_outcomes(job) == []


@every_case
def test_each_outcome_writes_the_expected_attempt_row(case):
    """G5: the attempt's row says who tried, from when to when, and how it ended."""
    job = claim_and_settle(case)

    if case.attempt is None:
        assert attempts_of(job) == []
        return
    [attempt] = attempts_of(job)
    started = None if case.started_after is None else NOW
    assert (attempt.number, attempt.worker, attempt.outcome) == (1, WORKER, case.attempt)
    assert (attempt.started_at, attempt.finished_at, job.started_at) == (started, NOW, started)
    told = (attempt.error_class, attempt.message, attempt.traceback)
    failed = isinstance(case.outcome, Failed)
    assert told == ((ERROR.class_path, ERROR.message, ERROR.traceback) if failed else ("", "", ""))


@pytest.mark.parametrize("each_engine", ["own_engine"], indirect=True)
def test_batch_settle_stays_within_its_query_budget(django_assert_max_num_queries):
    """G12: a batch is one statement, or elsewhere few beside a guarded UPDATE for each job."""
    jobs = [claimed_job() for _ in range(20)]
    statements = 3 if is_postgres("default") else 20 + 5  # among them the test's savepoint

    with django_assert_max_num_queries(statements):
        verdicts = settle_reports(*(make_report(job) for job in jobs))

    assert verdicts == [APPLIED] * 20
    assert Job.objects.filter(state=S.SUCCEEDED).count() == Attempt.objects.count() == 20


def test_identical_outcomes_in_a_batch_keep_their_own_started_at():
    """G5: outcomes that are written together tell each handler's own start, and job and history agree."""
    jobs, starts = [claimed_job() for _ in range(3)], [1.0, None, 2.5]

    settle_reports(
        *(make_report(job, Released(), started_after=start) for job, start in zip(jobs, starts, strict=True))
    )

    instants = [None if start is None else now_plus(start) for start in starts]
    assert [job_row(job).started_at for job in jobs] == instants
    histories = [[each.started_at for each in attempts_of(job)] for job in jobs]
    assert histories == [[now_plus(1)], [], [now_plus(2.5)]]


@committing
def test_failed_attempt_insert_rolls_back_the_outcome():
    """G5: if the attempt's row cannot be written, nothing of the job's row changes."""
    job = claimed_job()
    before = snapshot_tables()

    with history_table_missing(), pytest.raises(DatabaseError):
        settle_reports(make_report(job))

    assert snapshot_tables() == before


@committing
def test_a_settle_that_rolls_back_wrote_nothing():
    """G5: outcome, history and everything else go with the transaction that they are part of."""
    job = claimed_job()
    before = snapshot_tables()
    with transaction.atomic():
        settle_reports(make_report(job))
        transaction.set_rollback(True)
    assert snapshot_tables() == before


NUL = "row 7: \0 in the text"


def test_huge_snooze_is_capped_at_max_seconds():
    """Only a row or an outcome made by hand says so; it must stop nobody."""
    job = claimed_job()

    assert settle_reports(make_report(job, Snoozed(1e300))) == [APPLIED]
    assert job_row(job).due_at == now_plus(MAX_SECONDS)


def failed_outcome(message):
    return Failed(ErrorInfo(class_path="shop.Error", message=message, traceback=message))


@pytest.mark.parametrize("position", [0, 1, 2])
def test_success_refused_in_every_form_dead_letters_only_its_own_job(position):
    """The work is done, so a retry would repeat it."""
    jobs = [claimed_job() for _ in range(3)]
    given = [Succeeded('"🎉"')] * 3
    given[position] = UNSTORABLE_SUCCESS

    with refusing_unstorable_text():
        verdicts = settle_reports(*map(make_report, jobs, given, strict=True))

    assert verdicts.pop(position) is REFUSED
    assert verdicts == [APPLIED] * 2
    refused = jobs.pop(position)
    assert [job_row(job).output for job in jobs] == ["🎉"] * 2
    [attempt] = attempts_of(refused)
    assert attempt.outcome == "failed"
    assert attempt.message.startswith("The database refused to store this attempt's outcome: ")
    job = job_row(refused)
    assert (job.state, job.failures, job.output) == (S.DEAD_LETTERED, 1, None)
    assert "The database refused" in job.cause


def test_error_text_keeps_emoji_and_nul_is_stored_or_escaped():
    """An exception's text is stored as it is or, where the database refuses it, with escapes."""
    jobs = [claimed_job() for _ in range(3)]

    outcomes = map(failed_outcome, ("naïve 🎉", NUL, "fine"))
    verdicts = settle_reports(*map(make_report, jobs, outcomes, strict=True))

    emoji, nul, fine = (attempts_of(job)[0].message for job in jobs)
    assert (emoji, fine) == ("naïve 🎉", "fine")
    assert nul in (NUL, NUL.replace("\0", r"\x00"))
    assert verdicts == [APPLIED] * 3
    assert [job_row(job).failures for job in jobs] == [1, 1, 1]


def test_stale_report_is_still_stale_in_a_batch_with_a_refused_outcome():
    """G4: a batch that is settled one by one passes the same fence."""
    good, old, bad = claimed_job(), claimed_job(), claimed_job()

    with refusing_unstorable_text():
        verdicts = settle_reports(
            make_report(good), make_report(old._replace(attempt=9)), make_report(bad, UNSTORABLE_SUCCESS)
        )

    assert verdicts == [APPLIED, STALE, REFUSED]
    assert attempts_of(old) == []


def test_resent_applied_report_returns_applied_and_writes_nothing():
    """G5: an outcome that was applied, its reply lost, is applied and not written twice."""
    job = claimed_job()
    settle_reports(make_report(job))
    before = snapshot_tables()

    assert settle_reports(make_report(job, sent_before=True)) == [APPLIED]
    assert snapshot_tables() == before


@pytest.mark.parametrize("cancelled", [False, True])
def test_resent_report_keeps_its_verdict_after_requeue_and_reclaim(cancelled):
    """G5: the history still tells what was applied when the job has long gone on."""
    job = claimed_job(max_attempts=1)
    if cancelled:
        Job.objects.update(cancel_requested_at=NOW)
    settle_reports(make_report(job, FAILED))
    requeue([job.job_id], using="default", now=NOW)
    new = claim_again(job)

    assert settle_reports(make_report(job, FAILED, sent_before=True)) == [CANCELLED if cancelled else APPLIED]
    assert settle_reports(make_report(new)) == [APPLIED]
    assert attempt_outcomes(job) == [(1, "cancelled" if cancelled else "failed"), (2, "succeeded")]


def test_resent_unapplied_report_is_written_unless_the_lease_expired():
    """G5: a write that did not arrive is simply written, and stale once its lease is over."""
    job, late = claimed_job(), claimed_job()

    assert settle_reports(make_report(job, sent_before=True)) == [APPLIED]
    assert settle_reports(make_report(late, sent_before=True), now=now_plus(LEASE)) == [STALE]
    assert (len(attempts_of(job)), len(attempts_of(late))) == (1, 0)


def test_resent_report_is_stale_after_the_sweep_released_the_job():
    job = claimed_job()
    Job.objects.update(cause=SHUTDOWN_CAUSE)
    expire(jitter=float, using="default", now=now_plus(LEASE))

    assert settle_reports(make_report(job, sent_before=True), now=now_plus(LEASE)) == [STALE]


def test_resent_report_from_another_worker_is_stale():
    """G5: the history answers for the worker that asks, and for no other."""
    settle_reports(make_report(job := claimed_job()))

    assert settle_reports(make_report(job, sent_before=True), worker="host:9:z") == [STALE]


@committing
@pytest.mark.parametrize("commits", [True, False], ids=["commits", "rolls back"])
@pytest.mark.parametrize("now", [NOW, now_plus(LEASE)], ids=["live", "expired"])
def test_resent_report_returns_locked_while_the_first_is_uncommitted(commits, now):
    """G5: while the first write may still commit, nothing is known; then its end decides."""
    needs_row_locks()
    job = claimed_job()
    again = make_report(job, sent_before=True)
    with second_connection() as other, transaction.atomic(using=other):
        assert settle_reports(make_report(job), using=other) == [APPLIED]

        assert settle_reports(again, now=now) == [LOCKED]
        transaction.set_rollback(not commits, using=other)

    expected = APPLIED if commits or now == NOW else STALE
    assert settle_reports(again, now=now) == [expected]
    assert len(attempts_of(job)) == (expected is APPLIED)


def test_the_newest_attempts_are_kept():
    """A job keeps its newest hundred attempts, however often it ran."""
    job = claimed_job(attempt=KEPT_ATTEMPTS)
    Attempt.objects.bulk_create(
        Attempt(job_id=job.job_id, number=n, worker=WORKER, finished_at=NOW, outcome="snoozed")
        for n in range(1, KEPT_ATTEMPTS + 1)
    )

    settle_reports(make_report(job, Snoozed(1)))

    assert [each.number for each in attempts_of(job)] == [*range(2, KEPT_ATTEMPTS + 2)]


def test_conflicting_attempt_row_changes_no_outcome():
    """G2: a history row made by hand only keeps the attempt out of the history."""
    first, second = claimed_job(), claimed_job()
    Attempt.objects.create(
        job_id=first.job_id, number=first.attempt, worker="by hand", finished_at=NOW, outcome="failed"
    )

    assert settle_reports(make_report(first), make_report(second)) == [APPLIED, APPLIED]
    assert (job_row(first).failures, job_row(first).job_state) == (0, JobState.SUCCEEDED)
    assert job_row(second).job_state is JobState.SUCCEEDED
    assert [attempt.worker for attempt in attempts_of(first)] == ["by hand"]
