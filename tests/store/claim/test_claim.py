"""Claim: due jobs in queue order, each to one worker, with a new attempt and lease (G3, G6)."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave.core.outcome import Released
from django_backwave.core.states import JobState
from django_backwave.core.work import AttemptKey
from django_backwave.models import Job
from django_backwave.store import engines
from django_backwave.store.claim.claim import scan
from django_backwave.store.database.locking import limit_lock_wait
from django_backwave.store.enqueue.enqueue import insert_many
from django_backwave.store.portable import claim as portable
from tests.store.races import needs_row_locks, race_in_rounds, rows_locked
from tests.support import factories
from tests.support.factories import (
    NOW,
    WORKER,
    claim_again,
    claimed_job,
    job_row,
    make_report,
    new_job,
    now_plus,
    ready_job,
    second_connection,
    settle_reports,
)

pytestmark = pytest.mark.django_db
committing = pytest.mark.django_db(transaction=True)


def claim_jobs(queue="default", limit=100, *, worker=WORKER, lease=60, using="default", now=NOW):
    return factories.claim(queue, limit, worker=worker, lease=lease, using=using, now=now)


def job_ids(jobs):
    return [job.job_id for job in jobs]


def test_order_is_priority_then_due_time_then_id():
    """A queue's jobs come by priority, due time and id, whichever was enqueued first."""
    last = ready_job(priority=-100)
    late = ready_job(run_after=now_plus(-1))
    early, early_too = ready_job(run_after=now_plus(-2)), ready_job(run_after=now_plus(-2))
    first = ready_job(priority=100)

    taken = claim_jobs()

    assert job_ids(taken) == [first.pk, early.pk, early_too.pk, late.pk, last.pk]


@pytest.mark.parametrize("limit", [0, 1, 2, 3, 4, 7, 8])
def test_claim_limit_takes_the_first_jobs_across_priorities(limit):
    """A claim takes as many as asked for, from the top, and leaves the others READY."""
    places = [(9, -3), (9, -2), (9, -1), (5, -2), (5, -1), (0, -9), (0, 0)]
    jobs = [ready_job(priority=priority, run_after=now_plus(due)) for priority, due in reversed(places)]

    taken = claim_jobs(limit=limit)

    assert job_ids(taken) == [job.pk for job in reversed(jobs)][:limit]
    assert Job.objects.filter(state=JobState.READY).count() == max(0, 7 - limit)


def test_claim_takes_only_due_jobs():
    """G10: a job is due at its very instant and not before, whatever its priority."""
    due = ready_job(run_after=NOW)
    ready_job(run_after=now_plus(0.000001), priority=100)

    assert job_ids(claim_jobs()) == [due.pk]


@pytest.mark.parametrize("state", sorted(set(JobState) - {JobState.READY, JobState.RUNNING}))
def test_claim_takes_only_ready_jobs(state):
    """Jobs that wait for others or have ended are never claimed."""
    ready_job(state=state)

    assert claim_jobs() == []
    assert scan(None, using="default", now=NOW).due == {}


def test_running_job_is_not_claimed_even_after_its_lease_expires():
    """G3: a running job is nobody else's, not even when its lease is over, until it is swept."""
    job = claimed_job()

    assert claim_jobs(job.queue, worker="host:2:b", now=now_plus(999)) == []


def test_claim_takes_only_from_the_requested_queue():
    """A claim takes from one queue; others keep their jobs."""
    mail, _ = ready_job(queue="mail"), ready_job(queue="video")

    assert job_ids(claim_jobs("mail")) == [mail.pk]
    assert list(scan(None, using="default", now=NOW).due) == ["video"]


def test_scan_gives_the_wait_until_each_queue_is_due():
    """The scan tells how long each queue's earliest job is off, over all priorities."""
    ready_job(queue="now", run_after=now_plus(-5))
    ready_job(queue="soon", run_after=now_plus(30), priority=-1)
    ready_job(queue="soon", run_after=now_plus(90), priority=10)
    ready_job(queue="top", run_after=now_plus(80), priority=0)
    ready_job(queue="top", run_after=now_plus(40), priority=10)
    ready_job(queue="ended", state=JobState.SUCCEEDED)

    for queues in (None, ["now", "soon", "top", "ended"]):
        waits = scan(queues, using="default", now=NOW).due

        assert waits == pytest.approx({"now": -5, "soon": 30, "top": 40})


def test_scan_reports_only_requested_queues_with_ready_jobs():
    """The scan of given queues leaves out the others, and those without a ready job."""
    ready_job(queue="a"), ready_job(queue="b", run_after=now_plus(7)), ready_job(queue="c")

    waits = scan(["b", "a", "nothing"], using="default", now=NOW).due

    assert waits == pytest.approx({"a": 0, "b": 7})
    assert scan([], using="default", now=NOW).due == {}


@pytest.mark.parametrize("queues", [None, ["a"]], ids=["all", "given"])
def test_scan_reports_whether_lanes_may_have_jobs(queues):
    """Only PostgreSQL's can rule them out without a further statement."""
    ready_job(queue="a", run_after=now_plus(7))
    assert scan(queues, using="default", now=NOW) == ({"a": 7}, connection.vendor != "postgresql")

    ready_job(queue="a", state=JobState.WAITING.value, lane="export")

    assert scan(queues, using="default", now=NOW) == ({"a": 7}, True)


@pytest.mark.only_on("sqlite", "mysql")  # `tests/performance/worker` has the count for PostgreSQL
def test_a_scan_that_finds_nothing_is_one_statement(django_assert_num_queries):
    with django_assert_num_queries(1):
        scan(None, using="default")


def test_claimed_job_has_the_values_of_its_row():
    """What a worker gets is what the row says, with the payload as its stored text."""
    payload = '{"args":[1e22,"€"],"kwargs":{"b":1,"a":2}}'
    job = ready_job(payload=payload, priority=3, lease_seconds=5, failures=1, unroutable_since=now_plus(-9))

    [taken] = claim_jobs()

    assert (taken.job_id, taken.name, taken.queue, taken.priority) == (job.pk, job.name, "default", 3)
    assert taken.payload == payload
    assert json.loads(taken.payload)["args"] == [1e22, "€"]
    assert (taken.failures, taken.max_attempts, taken.lease_seconds) == (1, 3, 5)
    assert (taken.backoff.base, taken.backoff.cap) == (8, 100)
    assert (taken.due_at, taken.enqueued_at, taken.claimed_at) == (NOW, NOW, NOW)
    assert taken.unroutable_for == pytest.approx(9)


@pytest.mark.parametrize(("own", "ends"), [(None, 60), (5, 5), (0.5, 0.5)])
def test_a_claim_begins_lease_and_attempt(own, ends):
    """G3, G6: the claim itself writes who holds the job, until when, and the next attempt's number."""
    job = ready_job(lease_seconds=own, attempt=4, started_at=now_plus(-99))

    [taken] = claim_jobs(lease=60)

    held = job_row(job)
    assert (held.state, held.worker, held.attempt) == (JobState.RUNNING, WORKER, 5)
    assert held.lease_expires_at == now_plus(ends)
    assert held.started_at is None
    assert taken.key == AttemptKey(job.pk, 5)


def test_jobs_claimed_together_keep_their_own_attempt_and_lease_length():
    """G6: jobs that were tried before and jobs with a lease of their own may be claimed together."""
    numbers = [(0, None), (3, None), (0, 5.0), (3, 5.0), (0, None)]
    jobs = [ready_job(attempt=attempt, lease_seconds=own) for attempt, own in numbers]

    taken = claim_jobs()

    assert [job.attempt for job in taken] == [attempt + 1 for attempt, _ in numbers]
    assert [job_row(job).attempt for job in jobs] == [attempt + 1 for attempt, _ in numbers]
    assert [job_row(job).lease_expires_at for job in jobs] == [now_plus(own or 60) for _, own in numbers]


def test_the_portable_claim_reads_its_jobs_once_and_writes_them_once(monkeypatch):
    monkeypatch.setattr(engines, "is_postgres", lambda using: False)
    insert_many([new_job() for _ in range(30)], using="default", now=NOW)

    with CaptureQueriesContext(connection) as sent:
        assert len(claim_jobs(limit=30)) == 30

    verbs = [each["sql"].split()[0] for each in sent if Job._meta.db_table in each["sql"]]
    assert verbs == ["SELECT", "SELECT", "UPDATE"]  # the first finds the highest priority


def test_portable_claim_skips_a_job_claimed_concurrently(monkeypatch):
    """G3: where rows cannot be locked, a job that a rival took after it was picked stays the rival's."""
    jobs, rival = [ready_job() for _ in range(3)], "host:2:b"
    read = portable.Candidate.from_row

    def slow_read(values, at):
        Job.objects.filter(pk=jobs[1].pk, state=JobState.READY).update(
            state=JobState.RUNNING, attempt=1, worker=rival, lease_expires_at=now_plus(60)
        )
        return read(values, at)

    monkeypatch.setattr(portable.Candidate, "from_row", slow_read)
    monkeypatch.setattr(engines, "is_postgres", lambda using: False)

    taken = claim_jobs()

    assert job_ids(taken) == [jobs[0].pk, jobs[2].pk]
    assert [job_row(job).worker for job in jobs] == [WORKER, rival, WORKER]


def test_portable_claim_skips_a_job_claimed_and_released_concurrently(monkeypatch):
    """G6: nor is a number given twice to a job that a rival took and handed back meanwhile."""
    job = ready_job()
    read = portable.Candidate.from_row

    def slow_read(values, at):
        Job.objects.filter(pk=job.pk).update(attempt=1)
        return read(values, at)

    monkeypatch.setattr(portable.Candidate, "from_row", slow_read)
    monkeypatch.setattr(engines, "is_postgres", lambda using: False)

    assert claim_jobs() == []

    assert (job_row(job).job_state, job_row(job).attempt) == (JobState.READY, 1)


def test_attempt_rises_with_every_claim():
    """G6: the attempt rises with each claim, also when the one before cost no failure."""
    job = claimed_job()

    for number in (2, 3, 4):
        settle_reports(make_report(job, Released()))
        job = claim_again(job)
        assert (job.attempt, job.failures) == (number, 0)


@committing
def test_uncommitted_claim_does_not_block_another_claim():
    """G3: while one worker's claim has not committed, a second gets the next ones, without waiting."""
    needs_row_locks()
    jobs = [ready_job(priority=priority) for priority in (5, 5, 5, 5, 1, 1)]
    with second_connection() as other, transaction.atomic(using=other):
        first = claim_jobs(limit=3, using=other, worker="host:2:b")

        second = claim_jobs(limit=2)

    assert job_ids(first) == [job.pk for job in jobs[:3]]
    assert job_ids(second) == [jobs[3].pk, jobs[4].pk]


@committing
def test_claim_skips_locked_rows():
    """One row that somebody has locked delays no other."""
    stuck, free = ready_job(priority=1), ready_job()

    # A claim that waits for the lock fails, and does not hang.
    with rows_locked(stuck), transaction.atomic(), limit_lock_wait(1, "default"):
        taken = claim_jobs()

    assert job_ids(taken) == [free.pk]
    assert job_ids(claim_jobs()) == [stuck.pk]


@committing
def test_a_claim_locks_no_more_than_it_takes():
    """G3: what one worker did not take is there for the next, in each priority."""
    needs_row_locks()
    jobs = [ready_job(priority=priority) for priority in (3, 3, 2, 2, 1, 1)]
    with second_connection() as other, transaction.atomic(using=other):
        claim_jobs(limit=1, using=other)

        assert job_ids(claim_jobs(limit=9)) == [job.pk for job in jobs[1:]]


@committing
def test_a_claim_that_rolls_back_took_nothing():
    """A claim whose transaction ends badly leaves the job READY, with its number unused."""
    job = ready_job()

    with pytest.raises(ZeroDivisionError), transaction.atomic():
        claim_jobs()
        raise ZeroDivisionError

    assert (job_row(job).state, job_row(job).attempt) == (JobState.READY, 0)


@committing
@pytest.mark.slow
def test_two_workers_never_get_one_job():
    """G3: thousands of claims by racing workers give each job to exactly one, round after round."""
    count, rounds, workers = 500, 4, 4
    insert_many([new_job(priority=number % 3) for number in range(count)], using="default", now=NOW)

    for number in range(1, rounds + 1):
        taken = claim_all_concurrently(workers)

        assert len(taken) == count
        assert set(Counter(job.job_id for job in taken).values()) == {1}
        assert {job.attempt for job in taken} == {number}
        assert Job.objects.filter(state=JobState.RUNNING).count() == count
        reset_running_jobs(workers)


def claim_all_concurrently(workers):
    """Let workers claim at the same time until nothing is left; return all they got."""

    def work(name):
        taken = []
        while got := claim_jobs(limit=7, worker=name):
            taken += got
        return taken

    names = [f"worker-{number}" for number in range(workers)]
    shares = race_in_rounds(1, *(lambda _, name=name: work(name) for name in names))
    for name, [share] in zip(names, shares, strict=True):
        assert {job.worker for job in Job.objects.filter(pk__in=job_ids(share))} <= {name}
    return [job for [share] in shares for job in share]


def reset_running_jobs(workers):
    Job.objects.filter(state=JobState.RUNNING).update(state=JobState.READY, worker="", lease_expires_at=None)


@committing
@pytest.mark.slow
def test_exactly_one_of_two_racing_workers_claims_a_job():
    """G3: of two workers that ask for the same one job at the same instant, one gets it."""
    jobs = [ready_job(queue=f"queue-{number}") for number in range(100)]

    def ask(worker):
        return lambda number: claim_jobs(jobs[number].queue, 1, worker=worker)

    first, second = race_in_rounds(len(jobs), ask("a"), ask("b"))

    assert [len(one) + len(two) for one, two in zip(first, second, strict=True)] == [1] * 100


@committing
@pytest.mark.slow
def test_uncommitted_claim_on_a_large_table_does_not_block_another_claim():
    """G3: with 1,000 ready jobs and 30,000 that come due later at a higher priority, nobody waits for locks.

    A claim that sorted what no index serves would lock every row that it reads on MySQL.
    """
    needs_row_locks()
    insert_many(
        [new_job(priority=5, run_after=now_plus(3600)) for _ in range(30_000)], using="default", now=NOW
    )
    insert_many([new_job() for _ in range(1000)], using="default", now=NOW)
    with second_connection() as other, transaction.atomic(using=other):
        first = claim_jobs(limit=10, worker="host:1:a", using=other)

        with short_lock_timeout():
            second = claim_jobs(limit=10, worker="host:2:b")

    assert (len(first), len(second)) == (10, 10)
    assert job_ids(first) + job_ids(second) == sorted(job_ids(first) + job_ids(second)), (
        "the next ten, in order"
    )


@contextmanager
def short_lock_timeout() -> Iterator[None]:
    """Let a wait for a lock fail after a second."""
    begin, end = {
        "postgresql": ("SET lock_timeout = 1000", "SET lock_timeout = DEFAULT"),
        "mysql": ("SET innodb_lock_wait_timeout = 1", "SET innodb_lock_wait_timeout = DEFAULT"),
    }[connection.vendor]
    with connection.cursor() as cursor:
        cursor.execute(begin)
        try:
            yield
        finally:
            cursor.execute(end)


@pytest.mark.parametrize("expires", [None, 90.0])
def test_a_claimed_job_knows_when_it_expires(expires):
    assert claimed_job(expires=expires).expires_in == expires
