"""G2: a sweep ends a lease only after its worker has had time to renew it."""

import pytest
from django.db import OperationalError, connection, connections, transaction

from django_backwave.models import Worker
from django_backwave.store.maintenance import lease_grace
from django_backwave.store.maintenance.expire import expire, lapsed_attempts
from django_backwave.store.maintenance.lease_grace import LeaseGrace
from django_backwave.store.running.heartbeat import renew
from tests.monitoring.why.support import register_live_worker
from tests.store.races import needs_row_locks
from tests.support.factories import (
    NOW,
    OTHER_WORKER,
    WORKER,
    claimed_job,
    now_plus,
    second_connection,
)

pytestmark = pytest.mark.django_db

LEASE = 60


@pytest.fixture
def job(clock):
    register_live_worker(lease=LEASE)
    return claimed_job(lease=LEASE)


@pytest.fixture
def sweep(clock):
    """Give a function that sweeps some seconds after the claim, and returns whether it has ended a lease."""
    regular = LeaseGrace(OTHER_WORKER)

    def sweep_at(seconds, *, is_new_worker=False, dead_workers=()):
        clock._move(now_plus(seconds))  # unlike `move_to`, this can go back
        grace = LeaseGrace(OTHER_WORKER) if is_new_worker else regular
        spared = grace.find_spared(dead_workers=dead_workers, using="default")
        lapsed = lapsed_attempts(spared=spared, using="default")
        ended = expire(jitter=float, spared=spared, using="default")
        assert lapsed == [lease.key for lease in ended]
        return bool(ended)

    return sweep_at


def test_regular_sweeps_end_a_lease_as_soon_as_it_runs_out(job, sweep):
    assert [seconds for seconds in range(0, 70, 5) if sweep(seconds)] == [LEASE]


@pytest.mark.parametrize("back_at", [55, 75, 7200])
@pytest.mark.parametrize("is_new_worker", [False, True])
def test_lease_gets_its_grace_after_an_outage(job, sweep, back_at, is_new_worker):
    sweep(44)

    assert not sweep(back_at, is_new_worker=is_new_worker)
    assert not sweep(back_at + 5, is_new_worker=is_new_worker)
    assert not sweep(back_at + 9.5, is_new_worker=is_new_worker)
    assert sweep(back_at + 10, is_new_worker=is_new_worker)


def test_short_lease_gets_half_its_length_as_its_grace(clock, sweep):
    register_live_worker(lease=LEASE)
    claimed_job(lease_seconds=4)

    assert [seconds for seconds in (1, 20, 21, 22) if sweep(seconds)] == [22]


@pytest.mark.parametrize("is_new_worker", [False, True])
def test_notice_before_a_renewal_does_not_count_in_the_next_outage(job, sweep, is_new_worker):
    sweep(75)
    renew({job.key: None}, worker=WORKER, lease=LEASE, late=True, using="default", now=now_plus(75))

    assert [at for at in (200, 204, 208, 210) if sweep(at, is_new_worker=is_new_worker)] == [210]


@pytest.mark.parametrize("is_new_worker", [False, True])
def test_second_outage_does_not_use_up_the_grace(job, sweep, is_new_worker):
    assert [at for at in (75, 150, 154, 157, 158) if sweep(at, is_new_worker=is_new_worker)] == [158]


@pytest.mark.parametrize(
    "times",
    [(120, 180, 240, 300, 360), (75, 75, 75, 75, 75), (7200, 75, 78, 81, 84)],
    ids=["once a minute", "clock stands still", "clock is set back"],
)
def test_sweeps_end_a_lease_even_if_they_cannot_tell_what_happened_between_them(job, sweep, times):
    assert [sweep(at, is_new_worker=True) for at in times] == [False] * 4 + [True]


def test_worker_that_lives_on_without_renewing_a_lease_cannot_prolong_its_grace(job, sweep):
    sweep(75)
    register_live_worker(lease=LEASE)
    sweep(80)

    assert sweep(85)


def test_lease_that_runs_out_during_the_sweep_is_left_to_the_next(job, clock):
    spared = LeaseGrace(OTHER_WORKER).find_spared(using="default")
    clock.advance(seconds=75)

    assert expire(jitter=float, spared=spared, using="default") == []


def test_dead_worker_gets_no_grace(job, sweep):
    assert sweep(75, dead_workers={WORKER})


def test_worker_that_has_exited_gets_no_grace(job, sweep):
    Worker.objects.all().delete()

    assert sweep(75)


@pytest.mark.parametrize("rules", [None, {}, [], {"worker:lease": "long"}])
def test_worker_that_reports_no_lease_gets_no_grace(job, sweep, rules):
    Worker.objects.update(rules=rules)

    assert sweep(75)


def test_notice_leaves_the_rest_of_the_holders_row_alone(clock, sweep):
    register_live_worker(lease=LEASE, strict=True, rules={"nightly": "0 3 * * *"})
    claimed_job(lease=LEASE)

    sweep(75)

    row = Worker.objects.get()
    assert row.seen_at == NOW
    assert row.rules.items() >= {"nightly": "0 3 * * *", "worker:strict": True, "worker:lease": LEASE}.items()


@pytest.mark.parametrize("is_new_worker", [False, True])
def test_grace_begins_after_a_commit_that_has_waited(job, sweep, clock, monkeypatch, is_new_worker):
    add_to_rules = lease_grace._add_to_rules

    def store_and_wait_for_standby(*arguments):
        monkeypatch.undo()
        has_written = add_to_rules(*arguments)
        clock.move_to(now_plus(100))
        return has_written

    monkeypatch.setattr(lease_grace, "_add_to_rules", store_and_wait_for_standby)
    sweep(50)

    assert [at for at in (104, 109, 110) if sweep(at, is_new_worker=is_new_worker)] == [110]


@pytest.mark.only_on("postgres")
@pytest.mark.django_db(transaction=True)
def test_sweep_notices_nothing_while_the_job_table_takes_no_writes(job, sweep):
    with second_connection() as other, transaction.atomic(using=other), connection.cursor() as cursor:
        connections[other].cursor().execute("LOCK TABLE django_backwave_job IN SHARE MODE")
        cursor.execute("SET lock_timeout = '10ms'")
        try:
            with pytest.raises(OperationalError, match="lock timeout"):
                sweep(50)
        finally:
            cursor.execute("RESET lock_timeout")

    assert not sweep(75)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("sweeper_has_row", [False, True])
def test_locked_row_of_the_holder_delays_only_a_sweep_that_can_write_no_other(job, sweep, sweeper_has_row):
    needs_row_locks()
    if sweeper_has_row:
        register_live_worker(OTHER_WORKER, lease=LEASE)
    with second_connection() as other, transaction.atomic(using=other):
        Worker.objects.using(other).select_for_update().get(name=WORKER)
        sweep(75)
        sweep(80)

        assert sweep(85) is sweeper_has_row
