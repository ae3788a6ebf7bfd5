"""Pause and resume: rows that workers read; claims that leave paused names aside, at a bounded cost."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import transaction

from django_backwave.core.actions import PauseResult, ResumeResult
from django_backwave.core.states import JobState
from django_backwave.models import Action, Job, Pause
from django_backwave.store.claim.claim import claim as store_claim
from django_backwave.store.common import paused_names
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.operate import pause
from tests.store.races import (
    WAIT_TIMEOUT,
    has_lock_waiters,
    needs_row_locks,
    race_in_rounds,
    run_concurrently,
)
from tests.support.factories import NOW, WORKER, job_row, now_plus, ready_job, second_connection
from tests.support.processes import wait_until

pytestmark = pytest.mark.django_db
committing = pytest.mark.django_db(transaction=True)

PAUSED, ALREADY_PAUSED = PauseResult
RESUMED, NOT_PAUSED = ResumeResult
QUEUE, NAME = Pause.Kind.QUEUE, Pause.Kind.NAME


def claim_excluding_names(names, limit=9, start_after=(), queue="default", now=NOW):
    """Claim without these names; return the ids taken and how far that has looked."""
    order = ClaimRequest(queue, limit, limit, 9.0, tuple(names), tuple(start_after))
    taken = store_claim(order, worker=WORKER, using="default", now=now)
    return [job.job_id for job in taken.jobs], taken.start_after


@pytest.fixture
def small_claim_scan_limit(monkeypatch):
    """Let a claim look at three jobs of each priority."""
    monkeypatch.setattr(paused_names, "WINDOW_SIZE", 3)


def test_pause_and_resume_return_a_result_and_record_every_call():
    calls = [
        (pause.pause, QUEUE, "mail", PAUSED),
        (pause.pause, QUEUE, "mail", ALREADY_PAUSED),
        (pause.pause, NAME, "mail", PAUSED),
        (pause.resume, QUEUE, "mail", RESUMED),
        (pause.resume, QUEUE, "mail", NOT_PAUSED),
    ]
    for call, kind, target, result in calls:
        assert call(kind, target, actor="7 anna", using="default", now=NOW) is result

    assert pause.read_pauses(using="default") == ({*()}, {"mail"})
    assert Pause.objects.values_list("kind", "target", "at", "actor").get() == ("name", "mail", NOW, "7 anna")
    told = Action.objects.order_by("pk").values_list(
        "actor", "verb", "job_id", "queue", "name", "result", "at"
    )
    assert list(told) == [
        ("7 anna", "pause", None, "mail", "", "paused", NOW),
        ("7 anna", "pause", None, "mail", "", "already paused", NOW),
        ("7 anna", "pause", None, "", "mail", "paused", NOW),
        ("7 anna", "resume", None, "mail", "", "resumed", NOW),
        ("7 anna", "resume", None, "mail", "", "not paused", NOW),
    ]


def test_names_and_queues_are_told_apart_byte_for_byte():
    for target in ("mail", "Mail", "mail ", "m" * 100):
        assert pause.pause(QUEUE, target, using="default") is PAUSED
        assert pause.pause(NAME, target * 2, using="default") is PAUSED

    assert pause.read_pauses(using="default").queues == {"mail", "Mail", "mail ", "m" * 100}
    assert pause.resume(QUEUE, "MAIL", using="default") is NOT_PAUSED


def test_repeated_pause_keeps_the_first_time_and_actor():
    pause.pause(QUEUE, "mail", actor="7 anna", using="default", now=NOW)
    pause.pause(QUEUE, "mail", actor="8 ben", using="default", now=now_plus(9))

    assert Pause.objects.values_list("at", "actor").get() == (NOW, "7 anna")


@committing
def test_only_one_of_two_concurrent_pauses_or_resumes_takes_effect():
    for _ in range(5):
        told = run_concurrently(*[lambda: pause.pause(QUEUE, "mail", using="default")] * 2)
        assert set(told) == {PAUSED, ALREADY_PAUSED}
        told = run_concurrently(*[lambda: pause.resume(QUEUE, "mail", using="default")] * 2)
        assert set(told) == {RESUMED, NOT_PAUSED}


@committing
@pytest.mark.only_on("postgres", "mysql")
def test_two_pauses_waiting_on_a_rolled_back_pause_both_complete():
    """On InnoDB they deadlock. After a resume that takes bad luck; behind a rollback it is certain."""
    with second_connection() as other, ThreadPoolExecutor(1) as pool:
        with transaction.atomic(using=other):
            pause.pause(QUEUE, "mail", using=other)
            told = pool.submit(run_concurrently, *[lambda: pause.pause(QUEUE, "mail", using="default")] * 2)
            wait_until(lambda: has_lock_waiters(at_least=2))
            transaction.set_rollback(True, using=other)

        assert set(told.result(WAIT_TIMEOUT)) == {PAUSED, ALREADY_PAUSED}
    assert sorted(Action.objects.values_list("result", flat=True)) == ["already paused", "paused"]


@committing
def test_a_pause_is_undone_with_its_transaction():
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        pause.pause(QUEUE, "mail", using="default")
        raise ZeroDivisionError

    assert pause.read_pauses(using="default") == (frozenset(), frozenset())
    assert not Action.objects.exists()


def test_a_claim_leaves_paused_names_alone():
    stays, goes, other = ready_job(name="a"), ready_job(name="b"), ready_job(name="c", priority=9)

    taken, start_after = claim_excluding_names(["a"])

    assert taken == [other.pk, goes.pk]
    assert start_after == ()
    assert job_row(stays).state == JobState.READY
    assert claim_excluding_names(["A"])[0] == [stays.pk], "names compare byte for byte"


def test_claim_with_paused_names_respects_order_limit_and_due_time():
    ready_job(name="a", due_at=now_plus(-9))
    second, first = ready_job(due_at=now_plus(-1)), ready_job(due_at=now_plus(-2))
    ready_job(due_at=now_plus(1))
    third = ready_job(priority=-5, due_at=now_plus(-60))

    assert claim_excluding_names(["a"], 2) == ([first.pk, second.pk], ())
    assert claim_excluding_names(["a"], 2) == ([third.pk], ())


@pytest.mark.usefixtures("small_claim_scan_limit")
def test_claim_scans_one_window_per_priority_and_returns_a_cursor():
    for priority in (0, 5):
        for number in range(7):
            ready_job(name="a", priority=priority, due_at=now_plus(-10 + number))
    low, high = ready_job(name="b", due_at=now_plus(-1)), ready_job(name="b", priority=5, due_at=now_plus(-1))

    taken, first = claim_excluding_names(["a"])
    assert (taken, [(place.priority, place.due_at) for place in first]) == (
        [],
        [(5, now_plus(-8)), (0, now_plus(-8))],
    )
    taken, second = claim_excluding_names(["a"], start_after=first)
    assert (taken, [(place.priority, place.due_at) for place in second]) == (
        [],
        [(5, now_plus(-5)), (0, now_plus(-5))],
    )
    taken, third = claim_excluding_names(["a"], start_after=second)
    assert (taken, third) == ([high.pk, low.pk], second)
    assert claim_excluding_names(["a"], start_after=third) == ([], third)


@pytest.mark.usefixtures("small_claim_scan_limit")
def test_full_claim_does_not_move_the_cursor_past_unclaimed_jobs():
    jobs = [ready_job(name="ab"[number % 2], due_at=now_plus(-20 + number)) for number in range(10)]
    wanted = [job.pk for job in jobs if job.name == "b"]
    taken, start_after = [], ()
    for _ in range(12):
        ids, start_after = claim_excluding_names(["a"], 1, start_after=start_after)
        taken += ids

    assert taken == wanted


@pytest.mark.usefixtures("small_claim_scan_limit")
def test_cursor_breaks_due_time_ties_by_id():
    jobs = [ready_job(name="a" if number < 7 else "b", due_at=NOW) for number in range(9)]
    taken, start_after = [], ()
    for _ in range(4):
        ids, start_after = claim_excluding_names(["a"], start_after=start_after)
        taken += ids

    assert taken == [job.pk for job in jobs[7:]]


@pytest.mark.usefixtures("small_claim_scan_limit")
def test_cursor_does_not_move_past_jobs_that_are_not_yet_due():
    """Else a job would be stepped over before it comes due."""
    ready_job(name="a"), ready_job(name="a")
    later = [ready_job(name="b", due_at=now_plus(5)) for _ in range(3)]

    taken, start_after = claim_excluding_names(["a"])
    assert (taken, start_after) == ([], ())
    assert claim_excluding_names(["a"], start_after=start_after, now=now_plus(6))[0] == [later[0].pk]
    _, start_after = claim_excluding_names(["a"], start_after=start_after, now=now_plus(6))
    assert len(claim_excluding_names(["a"], start_after=start_after, now=now_plus(6))[0]) <= 2
    assert not Job.objects.filter(name="b", state=JobState.READY).exists()


@committing
@pytest.mark.usefixtures("small_claim_scan_limit")
def test_a_row_that_is_locked_does_not_hold_up_those_behind_it():
    needs_row_locks()
    locked = ready_job(name="b", due_at=now_plus(-60))
    for number in range(4):
        ready_job(name="a", due_at=now_plus(-50 + number))
    behind = ready_job(name="b")
    with second_connection() as other, transaction.atomic(using=other):
        assert Job.objects.using(other).select_for_update().get(pk=locked.pk)
        taken, start_after = claim_excluding_names(["a"])
        taken += claim_excluding_names(["a"], start_after=start_after)[0]

    assert taken == [behind.pk]
    assert claim_excluding_names(["a"])[0] == [locked.pk], "a look from the head finds it"


@committing
@pytest.mark.slow
def test_racing_claims_with_paused_names_never_take_the_same_job():
    """G3."""
    for number in range(60):
        ready_job(name="ab"[number % 2])

    def ask(_):
        return claim_excluding_names(["a"], 2)[0]

    first, second = race_in_rounds(20, ask, ask)

    taken = [job_id for each in (*first, *second) for job_id in each]
    assert len(taken) == len(set(taken)) <= 30
    assert Job.objects.filter(name="a", state=JobState.READY).count() == 30


@committing
@pytest.mark.slow
def test_claims_with_and_without_paused_names_never_take_the_same_job():
    """G3: for a few seconds some workers know of a pause and some do not."""
    for number in range(60):
        ready_job(name="ab"[number % 2])

    def innocent(_):
        taken = store_claim(ClaimRequest("default", 2, 2, 9.0), worker="w:2", using="default", now=NOW)
        return [job.job_id for job in taken.jobs]

    first, second = race_in_rounds(12, lambda _: claim_excluding_names(["a"], 2)[0], innocent)

    taken = [job_id for each in (*first, *second) for job_id in each]
    assert len(taken) == len(set(taken))
