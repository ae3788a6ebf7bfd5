"""Tags and progress: written under the fence with what they belong to, and by no stale attempt."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime

import pytest
from django.db import transaction

from django_backwave.client.notes import Progress
from django_backwave.core.bounds import KEPT_TAGS
from django_backwave.core.outcome import Cancelled, Released, Snoozed
from django_backwave.core.protocol import Renewal, SettleVerdict
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job, Tag
from django_backwave.store.common.tags import find_jobs_by_tag
from django_backwave.store.enqueue.enqueue import insert_many, insert_one
from django_backwave.store.maintenance.retention import prune
from django_backwave.store.operate.actions import cancel, requeue
from django_backwave.store.running import heartbeat
from django_backwave.store.settle.atomic import CompletionState, LeaseGone, atomic_job_transaction
from tests.app.models import Entry
from tests.store.races import race_in_rounds, rows_locked, settle_with_retries
from tests.store.settle.support import UNSTORABLE_SUCCESS, refusing_unstorable_text
from tests.support.factories import (
    FAILED,
    LEASE,
    NOW,
    OTHER_WORKER,
    SUCCEEDED,
    WORKER,
    attempts_of,
    claim_again,
    claimed_job,
    job_row,
    make_report,
    new_job,
    now_plus,
    ready_job,
    settle_reports,
    snapshot_tables,
)

pytestmark = pytest.mark.django_db
committing = pytest.mark.django_db(transaction=True)

VIP, CUSTOMER = ("", "vip"), ("customer", "7")
BOTH = (VIP, CUSTOMER)
AT = datetime(2026, 3, 1, 12, tzinfo=UTC)


def stored_tags(job):
    return sorted(
        Tag.objects.filter(job_id=getattr(job, "job_id", None) or job.id).values_list("key", "value")
    )


def encoded_progress(done, message=""):
    return Progress(done, 10, message).encoded(AT)


def stored_progress(job):
    return Progress.read(job_row(job).progress)


# Tags.


@pytest.mark.parametrize(
    "outcome", [SUCCEEDED, FAILED, Snoozed(9), Released(), Cancelled()], ids=lambda one: type(one).__name__
)
def test_tags_are_written_with_any_outcome(outcome):
    """G5."""
    job, other = claimed_job(), claimed_job()

    settle_reports(
        make_report(job, outcome, tags=BOTH), make_report(other, outcome, tags=(("customer", "8"),))
    )

    assert stored_tags(job) == [VIP, CUSTOMER]
    assert stored_tags(other) == [("customer", "8")]


def test_tags_are_written_after_a_cancel_request():
    """G8."""
    won, lost = claimed_job(), claimed_job()
    cancel([won.job_id, lost.job_id], using="default", now=NOW)

    verdicts = settle_reports(make_report(won, tags=BOTH), make_report(lost, FAILED, tags=BOTH))

    assert verdicts == [SettleVerdict.APPLIED, SettleVerdict.CANCELLED]
    assert stored_tags(won) == stored_tags(lost) == [VIP, CUSTOMER]


@pytest.mark.parametrize(
    "late",
    [{"worker": OTHER_WORKER}, {"now": now_plus(LEASE)}, {"attempt": 2}],
    ids=["another worker", "lapsed", "another attempt"],
)
def test_stale_report_writes_no_tags_or_progress(late):
    """G4: neither tags nor progress nor anything else."""
    job, live = claimed_job(), claimed_job(lease_seconds=999)
    before = snapshot_tables()
    given = {name: late[name] for name in ("worker", "now") if name in late}
    stale = job._replace(attempt=late.get("attempt", 1))

    assert settle_reports(make_report(stale, tags=BOTH, progress=encoded_progress(3)), **given) == [
        SettleVerdict.STALE
    ]
    assert snapshot_tables() == before
    assert not Tag.objects.exists()
    assert settle_reports(make_report(live, tags=BOTH)) == [SettleVerdict.APPLIED]


def test_of_two_attempts_in_one_batch_only_the_live_one_tags():
    """G4: a batch can hold an attempt that is over and the one that came after it."""
    job = claimed_job()
    settle_reports(make_report(job, Snoozed(1)))
    again = claim_again(job, now=now_plus(1))

    verdicts = settle_reports(
        make_report(job, FAILED, tags=(VIP,)), make_report(again, tags=(CUSTOMER,)), now=now_plus(2)
    )

    assert verdicts[1] is SettleVerdict.APPLIED
    assert stored_tags(job) == [CUSTOMER]


def test_existing_tag_is_not_duplicated():
    """Given at enqueue, by the attempt before, and by this one."""
    job = claimed_job(tags=BOTH)
    settle_reports(make_report(job, Snoozed(1), tags=BOTH))
    again = claim_again(job, now=now_plus(1))

    assert settle_reports(make_report(again, tags=(*BOTH, ("n", "1"))), now=now_plus(2)) == [
        SettleVerdict.APPLIED
    ]
    assert stored_tags(job) == [VIP, CUSTOMER, ("n", "1")]


def test_tags_compare_byte_for_byte():
    words = (("k", "a"), ("k", "A"), ("K", "a"), ("k", "ä"), ("k", "💥"), ("", "a"))
    job = claimed_job()

    settle_reports(make_report(job, tags=words))

    assert stored_tags(job) == sorted(words)
    assert find_jobs_by_tag("k", "A", limit=9, using="default") == [job.job_id]
    assert find_jobs_by_tag("k", "Ä", limit=9, using="default") == []


def test_an_outcome_that_the_database_refuses_keeps_its_tags():
    job = claimed_job()

    with refusing_unstorable_text():
        settle_reports(make_report(job, UNSTORABLE_SUCCESS, tags=BOTH))
    assert stored_tags(job) == [VIP, CUSTOMER]
    assert attempts_of(job)[0].outcome == "failed"


def test_conflicting_attempt_row_keeps_the_reports_tags_and_progress():
    job = claimed_job()
    Attempt.objects.create(job_id=job.job_id, number=1, worker="hand", finished_at=NOW, outcome="failed")

    assert settle_reports(make_report(job, tags=BOTH, progress=encoded_progress(1))) == [
        SettleVerdict.APPLIED
    ]
    assert stored_tags(job) == [VIP, CUSTOMER]
    assert stored_progress(job) is not None


def test_a_report_sent_again_tags_nothing_twice():
    job = claimed_job()
    settle_reports(make_report(job, tags=BOTH))
    before = snapshot_tables()

    assert settle_reports(make_report(job, tags=(*BOTH, ("n", "2")), sent_before=True)) == [
        SettleVerdict.APPLIED
    ]
    assert snapshot_tables() == before
    assert stored_tags(job) == [VIP, CUSTOMER]


def test_a_job_that_snoozes_for_ever_keeps_the_newest_tags():
    job = claimed_job()
    for round_ in range(4):
        words = tuple(("n", f"{round_}-{n:02}") for n in range(40))
        settle_reports(make_report(job, Snoozed(1), tags=words), now=now_plus(2 * round_))
        job = claim_again(job, now=now_plus(2 * round_ + 1))

    kept = [value for _, value in stored_tags(job)]
    assert len(kept) == KEPT_TAGS
    assert [value[0] for value in (kept[0], kept[-1])] == ["1", "3"]


def test_tags_are_pruned_with_their_job():
    job = claimed_job(tags=BOTH)
    settle_reports(make_report(job))

    assert prune(keep_done=1.0, keep_dead=1.0, using="default", now=now_plus(9)) == 1
    assert not Tag.objects.exists()


def test_insert_many_writes_each_jobs_tags():
    jobs = [new_job(tags=BOTH), new_job(), new_job(tags=(VIP,))]

    insert_many(jobs, using="default", now=NOW)
    assert [stored_tags(job) for job in jobs] == [[VIP, CUSTOMER], [], [VIP]]
    assert find_jobs_by_tag(*VIP, limit=9, using="default") == [jobs[2].id, jobs[0].id]
    assert find_jobs_by_tag(*VIP, limit=1, using="default") == [jobs[2].id]


@committing
def test_a_job_and_its_tags_are_rolled_back_together():
    """G1."""
    with suppress(ZeroDivisionError), transaction.atomic():
        insert_one(new_job(tags=BOTH), using="default", now=NOW)
        insert_many([new_job(tags=BOTH)], using="default", now=NOW)
        raise ZeroDivisionError
    assert not Job.objects.exists()
    assert not Tag.objects.exists()


def complete_job_atomically(job, worker=WORKER, now=NOW):
    with atomic_job_transaction(
        CompletionState(),
        job,
        worker=worker,
        report=lambda: make_report(job, tags=BOTH, progress=encoded_progress(10)),
        using="default",
        now=now,
    ):
        Entry.objects.create(key=str(job.job_id), value="")


@committing
def test_an_atomic_job_tags_in_its_own_transaction():
    """G7."""
    job = claimed_job()
    complete_job_atomically(job)
    assert (stored_tags(job), stored_progress(job).done) == ([VIP, CUSTOMER], 10)


@committing
@pytest.mark.parametrize(
    "late", [{"worker": OTHER_WORKER}, {"now": now_plus(LEASE)}], ids=["stranger", "lapsed"]
)
def test_an_atomic_job_that_is_stale_tags_nothing(late):
    """G7."""
    job = claimed_job()
    with pytest.raises(LeaseGone):
        complete_job_atomically(job, **late)
    assert (stored_tags(job), stored_progress(job), Entry.objects.count()) == ([], None, 0)


@committing
@pytest.mark.slow
def test_racing_settles_write_only_the_winners_tags():
    """G4: of the same attempt, reported twice at one instant, one is applied, with its own tags."""
    jobs = [claimed_job() for _ in range(20)]

    def end(word):
        return lambda number: settle_with_retries(make_report(jobs[number], tags=(("by", word),)))

    for job, one, two in zip(jobs, *race_in_rounds(len(jobs), end("one"), end("two")), strict=True):
        assert {one, two} == {SettleVerdict.APPLIED, SettleVerdict.STALE}
        assert stored_tags(job) == [("by", "one" if one is SettleVerdict.APPLIED else "two")]


# Progress.


def renew_leases_with_progress(*jobs, worker=WORKER, now=NOW, **told):
    held = {job.key: None for job in jobs}
    given = {
        job.key: encoded_progress(told.get(f"job_{n}", 1)) for n, job in enumerate(jobs) if f"job_{n}" in told
    }
    renewals = heartbeat.renew(held, worker=worker, lease=LEASE, progress=given, using="default", now=now)
    return [renewals[job.key] for job in jobs]


def test_renewal_writes_progress_only_for_jobs_that_reported_it():
    one, two, three = claimed_job(), claimed_job(), claimed_job()

    assert renew_leases_with_progress(one, two, three, job_0=3, job_2=5) == [Renewal.RENEWED] * 3
    assert [stored_progress(one), stored_progress(two), stored_progress(three)] == [
        Progress(3, 10, "", AT),
        None,
        Progress(5, 10, "", AT),
    ]
    renew_leases_with_progress(one, two, three, job_1=1)
    assert [stored_progress(job).done for job in (one, two, three)] == [3, 1, 5]


@pytest.mark.parametrize(
    ("late", "renewal"),
    [({"worker": OTHER_WORKER}, Renewal.LOST), ({"now": now_plus(LEASE)}, Renewal.LAPSED)],
    ids=["stranger", "lapsed"],
)
def test_progress_of_a_stale_attempt_changes_nothing(late, renewal):
    """G4."""
    job = claimed_job()
    before = snapshot_tables()

    assert renew_leases_with_progress(job, job_0=3, **late) == [renewal]
    assert snapshot_tables() == before


def test_progress_of_an_attempt_that_was_taken_over_changes_nothing():
    """G4: the next attempt has begun, in the very same worker."""
    job = claimed_job()
    settle_reports(make_report(job, Snoozed(1)))
    again = claim_again(job, now=now_plus(1))
    renew_leases_with_progress(again, now=now_plus(1), job_0=7)

    assert renew_leases_with_progress(job, now=now_plus(2), job_0=3) == [Renewal.LOST]
    assert stored_progress(job).done == 7


@committing
def test_renewal_skips_the_progress_of_a_locked_row():
    job, free = claimed_job(now=None), claimed_job(now=None)
    with rows_locked(job):
        assert renew_leases_with_progress(job, free, now=None, job_0=3, job_1=4) == [
            Renewal.UNKNOWN,
            Renewal.RENEWED,
        ]
    assert (stored_progress(job), stored_progress(free).done) == (None, 4)


@pytest.mark.parametrize("outcome", [SUCCEEDED, FAILED], ids=["ok", "failed"])
def test_settle_writes_the_final_progress(outcome):
    one, two, silent = claimed_job(), claimed_job(), claimed_job()
    renew_leases_with_progress(one, two, silent, job_0=1, job_1=1, job_2=1)

    settle_reports(
        make_report(one, outcome, progress=encoded_progress(9)),
        make_report(two, outcome, progress=encoded_progress(8)),
        make_report(silent, outcome),
    )
    assert [stored_progress(job).done for job in (one, two, silent)] == [9, 8, 1]


def test_a_new_attempt_begins_without_progress():
    """And until then one can see how far the attempt before had come."""
    job = claimed_job()
    settle_reports(make_report(job, Snoozed(1), progress=encoded_progress(9)))
    assert stored_progress(job).done == 9

    claim_again(job, now=now_plus(1))
    assert stored_progress(job) is None


def test_a_requeued_job_begins_without_progress():
    job = claimed_job(max_attempts=1)
    settle_reports(make_report(job, FAILED, progress=encoded_progress(9)))
    requeue([job.job_id], using="default", now=NOW)

    assert job_row(claim_again(job)).progress is None


# Headers.


def test_headers_come_out_as_they_went_in():
    headers = '{"tenant":"größe 💥","n":1e22,"deep":[{"a":null}]}'
    job = ready_job(headers=headers, queue="q")

    assert job.headers == {"tenant": "größe 💥", "n": 1e22, "deep": [{"a": None}]}
    assert claimed_job(headers=headers).headers == headers
    assert claimed_job().headers is None


# What the worker is told of its reports.


def test_settle_returns_cancelled_for_a_failure_after_a_cancel_request():
    """G8: what is told of an outcome (log lines, signals) is what was written."""
    jobs = [claimed_job() for _ in range(3)]
    cancel([job.job_id for job in jobs[:2]], using="default", now=NOW)

    verdicts = settle_reports(
        make_report(jobs[0], FAILED), make_report(jobs[1]), make_report(jobs[2], FAILED)
    )

    assert verdicts == [SettleVerdict.CANCELLED, SettleVerdict.APPLIED, SettleVerdict.APPLIED]
    states = [job_row(job).job_state for job in jobs]
    assert states == [JobState.CANCELLED, JobState.SUCCEEDED, JobState.READY]
