"""The driver by example: what the worker does, and when. The harness holds the clock."""

from uuid import UUID

import pytest

from django_backwave.core.driver import driver as module
from django_backwave.core.driver.dispatch import QueueRotation
from django_backwave.core.driver.driver import (
    LINGER_SECONDS,
    LOCKED_RETRY_SECONDS,
    MAX_EXTRA_QUEUES,
    Driver,
    WorkerOptions,
)
from django_backwave.core.driver.maintenance_timer import PRUNE, SWEEP
from django_backwave.core.driver.pauses import (
    MAX_RESTART_SECONDS,
    MIN_RESTART_SECONDS,
    RESTART_FACTOR,
    PauseTracker,
)
from django_backwave.core.driver.scan_timer import BUSY_REST_FACTOR, MAX_BUSY_REST, ScanTimer
from django_backwave.core.outcome import Released
from django_backwave.core.protocol import (
    AtomicCommitted,
    Claim,
    ClaimAnswered,
    Exit,
    ExtendLease,
    Finished,
    InterruptHandler,
    Paused,
    QueuePosition,
    ReleaseUnknown,
    Renewal,
    Scan,
    Scanned,
    Settle,
    SettleVerdict,
    Start,
    StopHandler,
    StopReason,
    Tick,
    Withdrawn,
)
from django_backwave.core.work import AttemptKey
from tests.core.driver_harness import (
    EPOCH,
    START,
    DriverHarness,
    commands_of_kind,
    make_claimed,
    make_report,
    only_command,
)

# One job's life.


def test_a_worker_begins_with_a_sweep_and_a_scan():
    bench = DriverHarness(queues=("mail", "reports"))

    assert bench.open == [SWEEP, Scan(("mail", "reports"))]


def test_a_job_is_scanned_claimed_started_and_settled():
    bench = DriverHarness(concurrency=4)
    assert bench.scanned(mail=0, reports=60) == [Claim("mail", 4, 4)]

    job = make_claimed()
    bench.now += 1
    assert only_command(bench.claimed([job]), Start) == Start(job, bench.now + 60.0, bench.now)
    assert bench.driver.attempts_to_renew() == [AttemptKey(job.job_id, 1)]

    assert [report.job for report in only_command(bench.finished(job), Settle).reports] == [job]
    assert bench.driver.attempts_to_renew() == [job.key], "what is being written is still held"

    bench.settled()
    assert bench.driver.attempts_to_renew() == []


def test_a_lease_counts_from_the_instant_before_its_claim_was_sent():
    """G10: the worker's own clock never extends a lease."""
    bench = DriverHarness(lease=30.0)
    bench.scanned(mail=0)
    command = bench._close(Claim)
    jobs = [make_claimed(1), make_claimed(2, lease_seconds=5.0)]
    sent_at, bench.now = bench.now, bench.now + 2
    starts = commands_of_kind(bench.feed(module.ClaimAnswered(bench.now, command, jobs, sent_at)), Start)

    assert [start.lease_ends - sent_at for start in starts] == [30.0, 5.0]


# Scans.


def test_idle_scans_back_off_up_to_the_poll_interval():
    bench = DriverHarness(poll=1.0)
    waits = []
    for _ in range(8):
        answered_at = bench.now
        bench.scanned()
        bench.until(Scan, within=2.0)
        waits.append(bench.now - answered_at)

    assert waits == pytest.approx([0.05, 0.1, 0.2, 0.4, 0.8, 1.0, 1.0, 1.0])


@pytest.mark.parametrize(("random", "wait"), [(0.0, 0.75), (0.5, 1.0), (0.999, 1.25)])
def test_idle_poll_interval_has_jitter(random, wait):
    bench = DriverHarness(random=random)
    for _ in range(12):
        answered_at = bench.now
        bench.scanned()
        bench.until(Scan, within=2.0)

    assert bench.now - answered_at == pytest.approx(wait, rel=0.01)


@pytest.mark.parametrize(
    ("took", "rest"), [(0.01, 1.0), (0.1, 0.1 * BUSY_REST_FACTOR), (60.0, MAX_BUSY_REST)]
)
def test_busy_worker_scans_less_often_when_scans_are_slow(took, rest):
    """How long the scan had to wait for a settle or a prune says nothing about that."""
    bench = DriverHarness()
    bench.swept(SWEEP)
    bench.now += 100.0

    bench.feed(Scanned(bench.now, {"mail": 0}, bench.now - took))

    assert bench.driver._scan_timer.next_at == pytest.approx(bench.now + rest)


@pytest.mark.parametrize(("due", "took", "rest"), [({"mail": 0}, [0.001, 0.2], 0.1), ({}, [0.06], 0.3)])
def test_one_slow_scan_lengthens_the_scan_interval_only_when_idle(due, took, rest):
    lookout = ScanTimer(0.0, poll=0.1, random=lambda: 0.5)
    for seconds in took:
        lookout.record_answer(Scanned(9.0, due, 9.0 - seconds), closed=(), busy=False)

    assert lookout.next_at == pytest.approx(9.0 + rest)


def test_add_first_puts_new_queues_at_the_front_of_the_rotation():
    rotation = QueueRotation()
    rotation.add(["flood", "other"])
    rotation.add_first(["other", "new", "newer"])

    assert [rotation.next_queue() for _ in range(5)] == ["new", "newer", "flood", "other", "new"]


def test_job_due_before_the_next_poll_triggers_a_scan_at_its_due_time():
    bench = DriverHarness(poll=10.0)
    bench.scanned(mail=0.01)
    bench.until(Scan, within=1.0)

    assert bench.now == pytest.approx(START + 0.01)


def test_worker_scans_promptly_after_finishing_a_job():
    """A handler may have enqueued something."""
    bench = DriverHarness(poll=10.0)
    [job] = bench.running()
    bench.finished(job)
    bench.settled()
    bench.until(Scan, within=0.05)


def test_a_wake_up_without_a_queue_scans_and_one_with_a_queue_claims():
    bench = DriverHarness()
    bench.scanned()
    assert bench.woken() == [Scan(None)]

    bench.scanned()
    assert bench.woken("mail") == [Claim("mail", 10, 10)]


def test_a_wake_up_for_a_queue_that_is_not_served_is_ignored():
    bench = DriverHarness(queues=("mail",))
    bench.scanned()

    assert bench.woken("reports") == []


# Claims.


def test_claim_limit_equals_the_free_slots():
    bench = DriverHarness(concurrency=5)
    bench.running(3)
    bench.now += LINGER_SECONDS

    assert only_command(bench.woken("mail"), Claim).limit == 2


def test_nothing_is_claimed_without_a_free_slot():
    bench = DriverHarness(concurrency=2)
    bench.running(2)
    bench.woken("mail")

    bench.tick(30)
    assert not {Scan, Claim} & bench.kinds()


def test_one_claim_covers_several_due_queues():
    bench = DriverHarness()
    [claim] = bench.scanned(mail=0, reports=0, thumbnails=0)

    assert claim == Claim("mail", 10, 10, more_queues=("reports", "thumbnails"))
    assert commands_of_kind(bench.claimed(0), Claim) == [], "none of them has anything"


def test_the_second_claim_waits_for_the_first_and_begins_with_the_next_queue():
    bench = DriverHarness(concurrency=4)
    bench.scanned(mail=0, reports=0)
    jobs = bench.new_jobs(4)
    assert commands_of_kind(bench.claimed(jobs), Claim) == []

    assert only_command(bench.finished(*jobs), Claim) == Claim("reports", 4, 4, more_queues=("mail",))


def test_claim_covers_at_most_max_extra_queues():
    bench = DriverHarness()
    [claim] = bench.scanned(**{f"queue{number}": 0 for number in range(90)})

    assert (len(claim.more_queues), claim.queue in claim.more_queues) == (MAX_EXTRA_QUEUES, False)
    first = {claim.queue, *claim.more_queues}
    second = only_command(bench.claimed(0), Claim)
    assert {second.queue, *second.more_queues} == {f"queue{number}" for number in range(90)} - first


@pytest.mark.parametrize(("random", "first"), [(0.0, 0), (0.5, 45), (0.999, 89)])
def test_claim_starts_at_a_random_queue_when_many_are_due(random, first):
    """Each in the round from there, none left out."""
    bench = DriverHarness(random=random)

    claim = only_command(bench.scanned(**{f"queue{number}": 0 for number in range(90)}), Claim)

    round_ = [f"queue{(first + number) % 90}" for number in range(1 + MAX_EXTRA_QUEUES)]
    assert [claim.queue, *claim.more_queues] == round_


def test_claim_starts_at_the_first_queue_when_it_covers_all_due_queues():
    bench = DriverHarness(random=0.999)

    claim = only_command(
        bench.scanned(**{f"queue{number}": 0 for number in range(1 + MAX_EXTRA_QUEUES)}), Claim
    )

    assert claim.queue == "queue0"


def test_while_a_name_is_paused_each_claim_is_for_one_queue():
    bench = DriverHarness()
    bench.paused(names={"a"})
    [claim] = bench.scanned(mail=0, reports=0)

    assert (claim.queue, claim.more_queues) == ("mail", ())


@pytest.mark.parametrize(
    ("sequence", "paused", "expected"), [("a", [], ["mail"]), ("a", ["mail"], []), (None, [], [])]
)
def test_the_next_job_of_a_sequence_is_claimed_along_with_the_outcome(sequence, paused, expected):
    bench = DriverHarness(concurrency=10)
    [job] = bench.running(sequence=sequence)
    bench.paused(*paused)

    commands = bench.finished(job)

    assert commands_of_kind(commands, Settle)
    assert [claim.queue for claim in commands_of_kind(commands, Claim)] == expected


def test_slots_that_come_free_together_are_filled_by_one_claim():
    bench = DriverHarness(concurrency=10, poll=60)
    jobs = bench.running(10)
    bench.now += 1
    assert commands_of_kind(bench.finished(jobs[0]), Claim) == [], "more slots will be free in a moment"
    bench.now += LINGER_SECONDS / 2
    bench.finished(jobs[1])

    assert bench.until(Claim, within=LINGER_SECONDS) == Claim("mail", 2, 2)
    assert bench.now <= START + 1 + LINGER_SECONDS + 1e-6


def test_claim_is_sent_immediately_when_half_the_slots_are_free():
    bench = DriverHarness(concurrency=4)
    jobs = bench.running(4)
    bench.woken("mail")

    claim = only_command(bench.finished(*jobs[:2]), Claim)
    assert (claim.queue, claim.limit, claim.slots) == ("mail", 2, 2)


def test_slots_of_a_failed_claim_are_available_to_the_next_claim():
    bench = DriverHarness(concurrency=10, poll=60)
    bench.running(8)
    bench.woken("mail")
    assert bench.until(Claim, within=LINGER_SECONDS) == Claim("mail", 2, 2)
    bench.failed(Claim)
    bench.until(ReleaseUnknown, within=0.3)

    bench.swept(ReleaseUnknown)

    assert Claim("mail", 2, 2) in bench.scanned(mail=0)


def test_partial_claim_is_not_followed_by_another_claim():
    bench = DriverHarness()
    bench.scanned(mail=0, reports=0)
    assert commands_of_kind(bench.claimed(3), Claim) == []
    bench.now += LINGER_SECONDS
    assert commands_of_kind(bench.tick(), Claim) == []


def test_busy_queue_does_not_starve_a_newly_due_queue():
    """Mail has jobs without end, and all slots are always taken."""
    bench = DriverHarness(concurrency=2, poll=0.5)
    jobs = bench.running(2)
    served = []
    for _ in range(30):
        bench.now += 0.05
        commands = bench.finished(*jobs) + bench.settled()
        if commands_of_kind(commands, Scan):
            commands += bench.scanned(mail=0, reports=0)
        [claim] = commands_of_kind(commands, Claim)
        served.append(claim.queue)
        jobs = [job._replace(queue=claim.queue) for job in bench.new_jobs(2)]
        bench.claimed(jobs)

    assert served.index("reports") <= 11, "found by the first scan after the poll interval"
    assert served[-6:].count("reports") == 3


def test_max_jobs_bounds_what_is_claimed_and_ends_the_worker():
    bench = DriverHarness(concurrency=4, max_jobs=5)
    bench.swept(SWEEP)
    jobs = bench.running(4)
    claim = only_command(bench.finished(*jobs), Claim)
    assert (claim.limit, claim.slots) == (1, 1)
    bench.settled()
    last = bench.new_jobs(1)
    assert commands_of_kind(bench.claimed(last), Exit) == []
    bench.finished(*last)

    assert bench.settled() == [Exit(())]


# Settles.


def test_reports_are_written_together_as_soon_as_nothing_else_runs():
    bench = DriverHarness(concurrency=4)
    first, second = bench.running(2)
    assert commands_of_kind(bench.finished(first), Settle) == []

    assert [report.job for report in only_command(bench.finished(second), Settle).reports] == [first, second]


def test_reports_are_written_once_they_fill_a_batch():
    bench = DriverHarness(concurrency=4)
    last, *first = bench.running(4)
    bench.finished(*first)  # one still runs, and nobody is idle
    second, third = bench.new_jobs(3), bench.new_jobs(1)
    bench.claimed(second)
    bench.finished(*second)
    bench.claimed(third)
    assert Settle not in {type(command) for command in bench.settled()}, "three are not enough"

    [command] = bench.finished(*third)

    assert [each.job for each in command.reports] == [*second, *third]
    assert last.key in bench.driver.attempts_to_renew()


def test_claim_also_flushes_a_partial_batch_of_reports():
    """Both go in one round trip, the settle first."""
    bench = DriverHarness(concurrency=4)
    jobs = bench.running(4)
    assert bench.finished(jobs[0]) == []

    settle, claim = bench.finished(jobs[1])

    assert [each.job for each in settle.reports] == jobs[:2]
    assert (claim.queue, claim.limit, claim.slots) == ("mail", 2, 2)


def test_settle_also_claims_for_a_single_free_slot():
    bench = DriverHarness(concurrency=10)
    jobs = bench.running(10)
    bench.finished(jobs[0])

    settle = bench.until(Settle, within=LINGER_SECONDS + 1e-6)

    assert [each.job for each in settle.reports] == jobs[:1]
    assert [command.limit for command in bench.open if isinstance(command, Claim)] == [1]


def test_report_is_buffered_for_at_most_linger_seconds():
    bench = DriverHarness(concurrency=4)
    jobs = bench.running(2)
    bench.finished(jobs[0])
    bench.until(Settle, within=LINGER_SECONDS + 1e-6)


def test_settle_is_split_at_batch_size(monkeypatch):
    monkeypatch.setattr(module, "BATCH_SIZE", 3)
    bench = DriverHarness(concurrency=5)
    jobs = bench.running(5)

    assert len(only_command(bench.finished(*jobs), Settle).reports) == 3
    assert len(only_command(bench.settled(), Settle).reports) == 2


def test_the_second_settle_waits_for_the_first():
    bench = DriverHarness(concurrency=4)
    first, second = bench.running(2)
    bench.finished(first)
    bench.tick(LINGER_SECONDS)
    bench.finished(second)
    bench.tick(1)
    assert len(commands_of_kind(bench.open, Settle)) == 1

    assert [report.job for report in only_command(bench.settled(), Settle).reports] == [second]


def test_a_locked_row_is_tried_again_and_delays_no_other():
    """Of a skipped row nothing is known: its lease is not lost."""
    bench = DriverHarness(concurrency=4)
    first, second = bench.running(2)
    bench.finished(first, second)
    bench.settled(job_1=SettleVerdict.LOCKED)
    assert bench.driver.attempts_to_renew() == [first.key]

    again = bench.until(Settle, within=LOCKED_RETRY_SECONDS)
    assert [(report.job, report.sent_before) for report in again.reports] == [(first, False)]
    bench.settled()
    assert bench.driver.attempts_to_renew() == []


def test_a_failed_settle_keeps_its_reports_and_marks_them_as_sent():
    """The COMMIT whose reply was lost may have been applied."""
    bench = DriverHarness(concurrency=4)
    jobs = bench.running(2)
    bench.finished(*jobs)
    bench.failed(Settle)
    again = bench.until(Settle, within=0.3)
    assert set(bench.driver.attempts_to_renew()) == {job.key for job in jobs}
    rest = only_command(bench.settled(), Settle)

    sent = (*again.reports, *rest.reports)
    assert [(report.job, report.sent_before) for report in sent] == [(job, True) for job in jobs]


def test_claims_stop_until_a_failed_settle_succeeds():
    bench = DriverHarness(concurrency=4)
    jobs = bench.running(1)
    bench.finished(*jobs)
    bench.failed(Settle)
    bench.woken("mail")
    bench.until(Settle, within=0.3)
    bench.tick(100)
    assert not {Claim, Scan} & bench.kinds()

    assert {type(command) for command in bench.settled()} >= {Scan}
    assert Claim("mail", 4, 4) in bench.scanned(mail=0)


def test_backoff_after_failed_scans_doubles_up_to_a_cap():
    bench = DriverHarness(random=0.999)
    waits = []
    for _ in range(8):
        failed_at = bench.now
        bench.failed(Scan)
        bench.until(Scan, within=6.0)
        waits.append(bench.now - failed_at)

    assert waits == pytest.approx([0.25, 0.5, 1, 2, 4, 5, 5, 5], rel=0.01)


# Claims without an answer.


def test_failed_claim_releases_unknown_leases_for_one_lease_duration():
    """At once, and again at each heartbeat for one lease length: the claim may commit yet."""
    bench = DriverHarness(concurrency=4, lease=30.0, queues=("mail",))
    [job] = bench.running(1)
    bench.woken("mail")
    bench.failed(Claim)
    assert bench.until(ReleaseUnknown, within=0.3) == ReleaseUnknown(frozenset({job.key}))
    bench.swept(ReleaseUnknown)

    bench.now = START + 29
    assert only_command(bench.renewed({job: Renewal.RENEWED}), ReleaseUnknown).known == {job.key}
    bench.swept(ReleaseUnknown)

    bench.now = START + 31
    assert commands_of_kind(bench.renewed({job: Renewal.RENEWED}), ReleaseUnknown) == []


def test_unknown_leases_are_not_released_while_a_claim_is_in_flight():
    """It would hand back what that claim is about to return."""
    bench = DriverHarness(concurrency=4)
    bench.scanned(mail=0)
    bench.failed(Claim)
    bench.until(ReleaseUnknown, within=0.3)
    assert Claim not in bench.kinds()
    assert Claim("mail", 4, 4) in bench.swept(ReleaseUnknown)

    assert bench.renewed({}) == []
    job = make_claimed()
    assert only_command(bench.claimed([job]), ReleaseUnknown).known == {job.key}


def test_a_failed_release_is_repeated():
    bench = DriverHarness()
    bench.scanned(mail=0)
    bench.failed(Claim)
    bench.until(ReleaseUnknown, within=0.3)
    bench.failed(ReleaseUnknown)
    bench.until(ReleaseUnknown, within=0.6)


# Heartbeats.


def test_a_renewal_extends_from_the_instant_before_it_was_sent():
    """G10."""
    bench = DriverHarness(lease=30.0)
    first, second = bench.running(2)
    second_lease = second._replace(lease_seconds=6.0)
    bench.driver._attempts.running[second.key].job = second_lease
    bench.now += 3
    renewals = {first: Renewal.RENEWED, second: Renewal.RENEWED}

    extends = commands_of_kind(bench.renewed(renewals, took=1.0), ExtendLease)
    assert extends == [ExtendLease(first.key, bench.now + 29), ExtendLease(second.key, bench.now + 5)]


def test_cancel_request_stops_the_handler_and_still_extends_the_lease():
    """G8."""
    bench = DriverHarness()
    [job] = bench.running()

    commands = bench.renewed({job: Renewal.CANCEL_REQUESTED})
    assert commands_of_kind(commands, StopHandler) == [StopHandler(job.key, StopReason.CANCEL)]
    assert len(commands_of_kind(commands, ExtendLease)) == 1


def test_lost_lease_stops_the_handler_and_is_no_longer_renewed():
    """G9."""
    bench = DriverHarness()
    job, other = bench.running(2)

    commands = bench.renewed({job: Renewal.LOST, other: Renewal.RENEWED})
    assert commands_of_kind(commands, StopHandler) == [StopHandler(job.key, StopReason.LEASE_LOST)]
    assert bench.driver.attempts_to_renew() == [other.key]


def test_report_is_still_sent_after_the_lease_is_lost():
    """G10: only the fence refuses."""
    bench = DriverHarness()
    [job] = bench.running()
    bench.renewed({job: Renewal.LOST})

    assert only_command(bench.finished(job), Settle).reports[0].job == job


def test_lost_renewal_is_ignored_while_the_jobs_settle_is_in_flight():
    """A renewal finds no row once the settle has committed, and may answer before the settle does."""
    bench = DriverHarness()
    [job] = bench.running()
    bench.finished(job)

    assert bench.renewed({job: Renewal.LOST}) == []
    bench.settled(job_1=SettleVerdict.LOCKED)
    assert bench.driver.attempts_to_renew() == [job.key]


def test_lease_expired_by_the_local_clock_stops_the_handler_once():
    """G10: the database is out of reach, and nobody else can tell it. A late renewal still counts."""
    bench = DriverHarness(lease=30.0)
    [job] = bench.running()
    assert bench.until(InterruptHandler, within=60.0) == InterruptHandler(job.key)
    assert bench.now == START + 30
    assert commands_of_kind(bench.tick(1), InterruptHandler) == []
    assert bench.driver.attempts_to_renew() == [job.key]

    assert commands_of_kind(bench.renewed({job: Renewal.RENEWED}), ExtendLease) == [
        ExtendLease(job.key, bench.now + 30)
    ]


def test_unknown_renewal_does_not_count_as_a_lost_lease():
    bench = DriverHarness()
    [job] = bench.running()

    assert bench.renewed({job: Renewal.UNKNOWN}) == []
    assert bench.driver.attempts_to_renew() == [job.key]


def test_renewal_result_for_a_settled_job_is_ignored():
    bench = DriverHarness()
    [job] = bench.running()
    bench.finished(job)
    bench.settled()

    assert commands_of_kind(bench.renewed({job: Renewal.LOST}), StopHandler) == []


@pytest.mark.parametrize(
    ("lease", "own", "seconds"), [(60, None, 5), (9, None, 3), (60, 3, 1), (6, 30, 2), (60, 10**6, 5)]
)
def test_heartbeat_interval_is_a_third_of_the_lease_and_at_most_five_seconds(lease, own, seconds):
    bench = DriverHarness(lease=lease)
    bench.running(1, lease_seconds=own)

    assert bench.driver.heartbeat_interval() == pytest.approx(seconds)


# Sweeps and prunes.


def test_sweep_with_more_work_repeats_immediately():
    bench = DriverHarness()
    assert bench.swept(SWEEP, more=True) == [SWEEP]
    assert bench.swept(SWEEP) == []
    bench.scanned()

    bench.until(SWEEP, within=5.0)


def test_prune_with_more_work_repeats_within_a_second():
    bench = DriverHarness()
    bench.scanned()
    bench.swept(SWEEP)
    for wait in (60.0, 1.0):
        bench.now += wait
        assert PRUNE in bench.tick()
        bench.swept(PRUNE, more=True)


def test_failed_sweep_is_retried():
    bench = DriverHarness()
    bench.failed(SWEEP)

    bench.until(SWEEP, within=6.0)


# Drain.


def test_drain_ends_once_nothing_is_due():
    assert DriverHarness(drain=True).scanned() == [Exit(())]


def test_drain_does_not_wait_for_future_jobs():
    assert DriverHarness(drain=True).scanned(mail=3600) == [Exit(())]


def test_drain_ends_only_after_a_scan_that_came_after_the_last_of_its_jobs():
    bench = DriverHarness(drain=True)
    [job] = bench.running()
    bench.finished(job)
    assert commands_of_kind(bench.settled(), Exit) == []

    bench.until(Scan, within=0.1)
    assert bench.scanned() == [Exit(())]


def test_drain_does_not_trust_a_scan_that_was_sent_before_its_last_job_ended():
    """That job may have enqueued another."""
    bench = DriverHarness(drain=True, concurrency=4)
    jobs = bench.running(1)
    bench.woken()
    bench.finished(*jobs)
    bench.settled()

    assert commands_of_kind(bench.scanned(), Exit) == []
    bench.until(Scan, within=1.1)
    assert bench.scanned() == [Exit(())]


def test_drain_waits_until_a_failed_settle_succeeds():
    bench = DriverHarness(drain=True)
    [job] = bench.running()
    bench.finished(job)
    bench.failed(Settle)
    for _ in range(3):
        bench.until(Settle, within=6)
        bench.failed(Settle)
    bench.until(Settle, within=6)

    assert commands_of_kind(bench.settled() + bench.scanned(), Exit) == [Exit(())]


def test_drain_claims_until_its_queues_are_empty():
    bench = DriverHarness(drain=True, concurrency=2)
    jobs = bench.running(2)
    for _ in range(3):
        claim = only_command(bench.finished(*jobs), Claim)
        bench.settled()
        jobs = bench.new_jobs(claim.limit)
        bench.claimed(jobs)
    bench.finished(*jobs)
    bench.claimed(0)
    bench.settled()
    bench.until(Scan, within=0.1)

    assert bench.scanned() == [Exit(())]


# Stop.


def test_an_idle_worker_stops_at_once():
    bench = DriverHarness()

    assert bench.stop() == [Exit(())]


def test_a_stopping_worker_claims_nothing_and_waits_for_what_runs():
    """G11."""
    bench = DriverHarness(shutdown_timeout=10.0)
    [job] = bench.running()
    assert bench.stop() == []
    bench.woken("mail")
    bench.now += 9.9
    assert bench.tick() == []
    assert only_command(bench.finished(job), Settle).reports[0].job == job

    assert bench.settled() == [Exit(())]


def test_jobs_claimed_after_a_stop_request_are_released_unstarted():
    """G11: it costs no failure, and nobody waits for it."""
    bench = DriverHarness()
    [running] = bench.running(1)
    bench.woken("mail")
    bench.stop()

    commands = bench.claimed(3)
    assert commands == [ReleaseUnknown(frozenset({running.key}))]
    bench.finished(running)
    assert bench.settled() == []
    assert bench.swept(ReleaseUnknown) == [Exit(())]


def test_a_report_is_written_at_once_while_stopping():
    bench = DriverHarness()
    first, _ = bench.running(2)
    bench.stop()

    assert Settle in {type(command) for command in bench.finished(first)}


def test_handlers_are_asked_to_stop_at_the_shutdown_timeout():
    bench = DriverHarness(shutdown_timeout=10.0)
    first, second = bench.running(2)
    bench.stop()

    assert bench.until(StopHandler, within=10.0) == StopHandler(first.key, StopReason.SHUTDOWN)
    assert bench.now == START + 10.0
    assert commands_of_kind(bench.tick(1), StopHandler) == [], "once is enough"
    bench.finished(first, second)
    assert bench.settled() == [Exit(())]


def test_worker_exits_despite_stuck_handlers_three_seconds_after_shutdown_timeout():
    """The worker ends without them, and their leases run out."""
    bench = DriverHarness(shutdown_timeout=10.0)
    stopped, stuck = bench.running(2)
    bench.stop()
    bench.until(StopHandler, within=10.0)
    bench.finished(stopped)
    bench.settled()

    assert bench.until(Exit, within=3.0) == Exit((stuck,))
    assert bench.now == START + 13.0


def test_stopping_worker_exits_even_if_every_settle_fails():
    bench = DriverHarness(shutdown_timeout=1.0)
    [job] = bench.running()
    bench.stop()
    command = only_command(bench.finished(job), Settle)
    while not isinstance(command, Exit):
        bench.failed(Settle)
        command = bench.until((Settle, Exit), within=6.0)

    assert command == Exit(())
    assert bench.now == START + 1 + 3 + 0.5


def test_stopping_worker_exits_even_if_a_claim_hangs():
    bench = DriverHarness(shutdown_timeout=1.0)
    bench.scanned(mail=0)
    bench.stop()

    assert bench.until(Exit, within=10.0) == Exit(())


def test_driver_issues_no_commands_after_exit():
    bench = DriverHarness()
    bench.stop()

    assert bench.tick(100) == bench.woken("mail") == bench.stop() == []


# Rest.


def is_busy_looping(bench):
    """Say whether a Tick at the time that the driver asks for changes nothing."""
    wake = max(bench.now, bench.driver.next_wake_time(bench.now))
    bench.now = wake
    return not bench.tick() and bench.driver.next_wake_time(bench.now) <= wake


def test_worker_does_not_busy_loop_while_commands_are_in_flight():
    """No answer comes for a minute, and nobody spins meanwhile."""
    bench = DriverHarness(lease=30.0)
    job, other = bench.running(2)
    bench.woken("mail")
    bench.failed(Claim)
    bench.until(ReleaseUnknown, within=0.3)
    bench.renewed({job: Renewal.RENEWED})  # asks for another release while one is under way
    bench.finished(job)
    for _ in range(50):
        assert not is_busy_looping(bench)

    assert bench.now > START + 60
    assert other.key in bench.driver.attempts_to_renew()


# Pauses.


def test_first_scan_waits_until_pauses_are_loaded():
    driver = Driver(WorkerOptions(), now=START, random=lambda: 0.5)

    assert driver.step(Tick(START)) == [SWEEP]
    assert driver.step(Paused(START, frozenset(), frozenset())) == [Scan(None)]


def test_paused_queue_is_not_claimed_after_a_scan_or_a_wake_up():
    bench = DriverHarness()
    bench.paused("mail")

    assert bench.scanned(mail=0, reports=60) == []
    assert bench.woken("mail") == []
    bench.tick(600)
    assert Claim not in bench.kinds()


def test_due_jobs_in_a_paused_queue_do_not_speed_up_polling():
    bench = DriverHarness(poll=1.0)
    bench.paused("mail")
    scans = 0
    for _ in range(20):
        bench.scanned(mail=0.001)
        bench.until(Scan, within=2.0)
        scans += 1

    assert bench.now - START > scans * 0.7


def test_pause_removes_its_queue_from_the_rotation():
    bench = DriverHarness(concurrency=1)
    bench.scanned(mail=0, reports=0)
    bench.paused("reports")
    [job] = bench.new_jobs(1)
    bench.claimed([job])

    assert only_command(bench.finished(job), Claim).queue == "mail"
    bench.claimed(0)
    bench.settled()
    bench.tick(1)
    assert Claim not in bench.kinds()


def test_pause_does_not_affect_running_jobs():
    bench = DriverHarness()
    [job] = bench.running()

    assert bench.paused("mail", names=[job.name]) == []
    assert bench.driver.attempts_to_renew() == [job.key]
    assert [report.job for report in only_command(bench.finished(job), Settle).reports] == [job]


def idle_until_polling_slows(bench):
    """Let the worker find nothing to do for so long that it looks rarely; its next look is far."""
    for _ in range(14):
        bench.scanned(mail=0)
        bench.until(Scan, within=100)
    bench.scanned(mail=0)


def test_resume_triggers_a_prompt_scan():
    bench = DriverHarness(poll=60.0)
    bench.paused("mail")
    idle_until_polling_slows(bench)
    bench.paused()

    bench.until(Scan, within=0.05)
    assert bench.scanned(mail=0) == [Claim("mail", 10, 10)]


def test_unchanged_pauses_trigger_no_scan():
    bench = DriverHarness(poll=60.0)
    bench.paused("mail")
    idle_until_polling_slows(bench)
    bench.paused("mail")

    bench.tick(5)
    assert Scan not in bench.kinds()


def test_drain_ends_although_a_paused_queue_has_due_jobs():
    bench = DriverHarness(drain=True)
    bench.paused("mail")
    bench.scanned(mail=0)
    bench.until(Scan, within=0.1)

    assert only_command(bench.scanned(mail=0), Exit) == Exit(())


def test_drain_is_over_once_its_only_queue_is_paused():
    bench = DriverHarness(drain=True)
    bench.scanned(mail=0)
    bench.claimed(10)
    bench.paused("mail")
    jobs = [make_claimed(number) for number in range(1, 11)]
    bench.finished(*jobs)
    bench.settled()
    bench.until(Scan, within=1.0)

    assert only_command(bench.scanned(mail=0), Exit)


def queue_positions(number):
    return [QueuePosition(0, EPOCH, UUID(int=number))]


def test_claim_skips_paused_names_and_continues_from_its_cursor():
    bench = DriverHarness()
    bench.paused(names=["b", "a"])

    assert bench.scanned(mail=0) == [Claim("mail", 10, 10, ("a", "b"))]
    [again] = bench.claimed(0, start_after=queue_positions(1))
    assert again == Claim("mail", 10, 10, ("a", "b"), tuple(queue_positions(1)))
    [again] = bench.claimed(0, start_after=queue_positions(2))
    assert again.start_after == tuple(queue_positions(2))
    assert bench.claimed(0, start_after=queue_positions(2)) == [], "that was the end of the queue"


def test_a_queue_of_paused_names_costs_one_small_claim_a_poll():
    bench = DriverHarness(poll=1.0)
    bench.paused(names=["a"])
    bench.scanned()
    bench.until(Scan, within=0.1)
    bench.scanned(mail=0)
    bench.claimed(0, start_after=queue_positions(1))
    bench.claimed(0, start_after=queue_positions(1))
    for _ in range(5):
        before = bench.now
        bench.until(Scan, within=2.0)
        assert bench.now - before >= 0.7
        assert bench.scanned(mail=0) == [Claim("mail", 10, 10, ("a",), tuple(queue_positions(1)))]
        assert bench.claimed(0, start_after=queue_positions(1)) == []


def test_paused_name_cursor_resets_after_min_restart_seconds():
    bench = DriverHarness(poll=1.0)
    bench.paused(names=["a"])
    bench.scanned(mail=0)
    bench.claimed(0, start_after=queue_positions(1))
    bench.claimed(0, start_after=queue_positions(1))
    bench.tick(MIN_RESTART_SECONDS)

    assert bench.scanned(mail=0) == [Claim("mail", 10, 10, ("a",))]


def test_paused_name_cursor_resets_even_if_the_queue_never_empties():
    """Another worker may have handed back jobs, which keep their places."""
    bench = DriverHarness(concurrency=1)
    bench.paused(names=["a"])
    bench.scanned(mail=0)
    bench.claimed(0, start_after=queue_positions(1))
    [job] = bench.new_jobs(1)
    bench.claimed([job], start_after=queue_positions(1))
    bench.now += MIN_RESTART_SECONDS
    bench.finished(job)

    assert bench.scanned(mail=0) == [Claim("mail", 1, 1, ("a",))]


def test_releasing_a_job_resets_the_paused_name_cursor():
    bench = DriverHarness(drain=True, concurrency=1)
    bench.paused(names=["b"])
    bench.scanned(mail=0)
    [job] = bench.new_jobs(1)
    bench.claimed([job], start_after=queue_positions(1))
    commands = bench.feed(Withdrawn(bench.now, [make_report(job, Released())]))

    assert only_command(commands, Claim) == Claim("mail", 1, 1, ("b",))
    assert not commands_of_kind(bench.settled() + bench.claimed(0), Exit), (
        "what went back has not been looked for"
    )


def test_paused_name_cursor_is_not_reset_while_it_advances():
    pauses = PauseTracker()
    pauses.update_from(Paused(START, frozenset(), frozenset({"a"})))
    for number in range(1, 9):
        now = START + number * MIN_RESTART_SECONDS
        command = pauses.build_claim("mail", 10, 10, now)
        assert command.start_after == tuple(queue_positions(number - 1) if number > 1 else ())
        assert pauses.record_answer(
            ClaimAnswered(now, command, [], now, start_after=tuple(queue_positions(number)))
        )


@pytest.mark.parametrize(
    ("took", "rest"),
    [(1.0, MIN_RESTART_SECONDS), (10.0, 10.0 * RESTART_FACTOR), (3600.0, MAX_RESTART_SECONDS)],
)
def test_paused_name_cursor_resets_less_often_when_skipping_is_slow(took, rest):
    pauses = PauseTracker()
    pauses.update_from(Paused(START, frozenset(), frozenset({"a"})))
    for now in (START, START + took):
        command = pauses.build_claim("mail", 1, 1, now)
        pauses.record_answer(ClaimAnswered(now, command, [], now, start_after=tuple(queue_positions(1))))

    assert pauses.build_claim("mail", 1, 1, now + rest - 0.1).start_after
    assert not pauses.build_claim("mail", 1, 1, now + rest).start_after


def test_resuming_a_name_resets_the_cursor_even_during_a_claim():
    bench = DriverHarness()
    bench.paused(names=["a", "b"])
    bench.scanned(mail=0)
    bench.claimed(0, start_after=queue_positions(1))
    bench.paused(names=["a"])
    bench.claimed(0, start_after=queue_positions(2))
    bench.until(Scan, within=0.1)

    assert bench.scanned(mail=0) == [Claim("mail", 10, 10, ("a",))]


def test_drain_exits_only_after_skipping_all_jobs_with_paused_names():
    bench = DriverHarness(drain=True)
    bench.paused(names=["a"])
    bench.scanned()
    bench.until(Scan, within=0.1)
    bench.scanned(mail=0)

    assert not commands_of_kind(bench.claimed(0, start_after=queue_positions(1)), Exit)
    assert only_command(bench.claimed(0, start_after=queue_positions(1)), Exit)


def test_scans_resume_after_a_retried_settle_even_if_a_row_is_locked():
    """Rule 1: once the store answers again, a report that only waits for somebody's lock is no reason."""
    bench = DriverHarness(concurrency=10)
    jobs = bench.running(2)
    bench.finished(*jobs)
    bench.failed(Settle)
    bench.until(Settle, within=10)
    assert bench.kinds() & {Scan, Claim} == set(), "nothing is taken on while reports cannot be written"

    bench.settled(job_1=SettleVerdict.LOCKED)

    assert Scan in bench.kinds()


def test_failing_settle_halves_its_batch_and_tries_every_report(monkeypatch):
    """A row that is damaged, or more text than a statement takes: all would be sent again, for ever."""
    monkeypatch.setattr(module, "BATCH_SIZE", 8)
    bench = DriverHarness(concurrency=8)
    jobs = bench.running(8)
    bench.finished(*jobs)
    tried = []
    for _ in range(5):
        tried.append([each.job.job_id.int for each in only_command(bench.open, Settle).reports])
        bench.failed(Settle)
        bench.until(Settle, within=10)

    assert list(map(len, tried)) == [8, 4, 2, 1, 1]
    assert len({number for numbers in tried[1:] for number in numbers}) == 8, "each of them in turn"


def fail_settles_for(bench, seconds):
    """Let each settle fail for so long."""
    end = bench.now + seconds
    while bench.now < end:
        bench.failed(Settle)
        bench.until(Settle, within=10)


def test_leases_are_still_renewed_while_every_settle_fails():
    """Somebody has locked the history, or a disk is full: heartbeats go on, and no job must run again."""
    bench = DriverHarness(concurrency=2, lease=10.0)
    jobs = bench.running(2)
    bench.finished(*jobs)

    fail_settles_for(bench, 100.0)

    assert set(bench.driver.attempts_to_renew()) == {job.key for job in jobs}


def test_unwritable_report_is_dropped_once_other_reports_can_be_written():
    bench = DriverHarness(concurrency=2, lease=10.0)
    [bad] = bench.running(1)
    bench.finished(bad)
    fail_settles_for(bench, 16.0)
    assert bench.driver.attempts_to_renew() == [bad.key]

    probe = only_command(bench.scanned(mail=0, reports=0), Claim)
    assert (probe.limit, probe.more_queues) == (1, ()), "its report tells whether others can be written"
    [good] = bench.new_jobs(1)
    bench.claimed([good])
    bench.finished(good)
    bench.failed(Settle)
    assert [each.job for each in bench.until(Settle, within=10).reports] == [good]
    bench.settled()

    fail_settles_for(bench, 16.0)
    assert bench.driver.attempts_to_renew() == []


def test_lone_unwritable_report_is_dropped_after_max_unwritable_seconds():
    bench = DriverHarness(drain=True, lease=10.0)
    [bad] = bench.running(1)
    bench.finished(bad)

    fail_settles_for(bench, module.MAX_UNWRITABLE_SECONDS + 10.0)

    assert bench.driver.attempts_to_renew() == []


def test_drain_scans_again_when_a_handler_returns_after_its_atomic_commit():
    """What it did after its block may have enqueued another."""
    bench = DriverHarness(drain=True, concurrency=10)
    [job] = bench.running(1)
    bench.feed(AtomicCommitted(bench.now, job.key))
    bench.until(Scan, within=1.0)
    bench.scanned()

    ended = Finished(bench.now, [make_report(job)._replace(settled=True)])
    assert commands_of_kind(bench.feed(ended), Exit) == []
    bench.until(Scan, within=1.0)
    assert bench.scanned() == [Exit(())]


def test_an_attempt_that_is_claimed_twice_runs_once():
    """G3: a failover may lose a claim's commit, and the next one gives the same number again."""
    bench = DriverHarness(concurrency=10)
    [job] = bench.running(1)
    bench.renewed({job: Renewal.LOST})
    bench.until(Scan, within=5)
    bench.scanned(mail=0)

    assert commands_of_kind(bench.claimed([job]), Start) == []

    bench.finished(job)
    bench.settled()
    assert bench.finished(job) == []


def test_drain_waits_one_lease_duration_after_a_failed_claim():
    """Rule 3: a claim whose reply was lost may commit for as long as a lease lasts."""
    bench = DriverHarness(concurrency=10, drain=True, lease=2.0)
    bench.scanned(mail=0)
    bench.failed(Claim)
    doubtful_until = bench.now + 2.0
    ended = False
    while not ended and bench.now < doubtful_until + 10:
        for kind, answer in ((ReleaseUnknown, bench.swept), (SWEEP, bench.swept)):
            if kind in bench.kinds():
                ended = ended or bool(commands_of_kind(answer(kind), Exit))
        if Claim in bench.kinds():
            ended = ended or bool(commands_of_kind(bench.claimed(0), Exit))
        if Scan in bench.kinds():
            ended = ended or bool(commands_of_kind(bench.scanned(), Exit))
        if not ended:
            ended = bool(commands_of_kind(bench.tick(0.25), Exit))

    assert ended
    assert bench.now >= doubtful_until
