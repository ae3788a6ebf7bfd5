"""The sweep reaches every sequence in bounded steps, and cancelled jobs leave no entries in the way."""

from datetime import timedelta

import pytest

from django_backwave import operations
from django_backwave.core.states import CANCELLED, SUCCEEDED
from django_backwave.models import Job, SequenceEntry
from django_backwave.store.common.sequence_rows import row_id_for
from django_backwave.store.maintenance.expire import expire_waiting
from django_backwave.store.sequences.sweep import SequenceSweeper
from django_backwave.testing import run_jobs
from tests.app.jobs import add
from tests.store.sequences.bulk_rows import fill_sequences
from tests.store.sequences.support import job_states, plain
from tests.worker.support import make_maintenance, worker

pytestmark = pytest.mark.django_db

OTHERS = [f"c:{number}" for number in range(40)]

#: The customer whose sequence is on the last page.
LAST = max(range(100, 1000), key=lambda number: row_id_for(f"c:{number}"))


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr("django_backwave.store.sequences.sweep.SWEEP_SIZE", 5)
    monkeypatch.setattr("django_backwave.store.sequences.sweep.CATCH_UP_SIZE", 30)
    monkeypatch.setattr("django_backwave.store.sequences.heads.DEEP_SEARCH_SIZE", 10)


@pytest.fixture
def sweeper(monkeypatch):
    """A sweeper that reads the pages from the first one on."""
    monkeypatch.setattr("django_backwave.store.sequences.sweep._pick_random_sequence_id", lambda ids: None)
    return SequenceSweeper(thorough=False)


def job_left_waiting():
    head, second = plain.enqueue(LAST), plain.enqueue(LAST)
    Job.objects.filter(pk=head.id).update(state=SUCCEEDED)
    return second


def test_the_newest_job_is_freed_by_the_first_sweep(sweeper):
    fill_sequences(OTHERS)
    job = job_left_waiting()

    assert sweeper.sweep(using="default").unblocked
    assert job_states(job) == ["ready"]


def test_a_job_in_the_middle_of_a_burst_is_freed_before_its_page_comes(sweeper):
    sweeper.sweep(using="default")
    fill_sequences(OTHERS[:32])
    job = job_left_waiting()
    fill_sequences(OTHERS[32:])

    for _ in range(2):
        sweeper.sweep(using="default")

    assert job_states(job) == ["ready"]


def test_workers_that_sweep_only_once_reach_the_last_page():
    job = job_left_waiting()
    fill_sequences(OTHERS)

    assert any(SequenceSweeper(thorough=False).sweep(using="default").unblocked for _ in range(2000))
    assert job_states(job) == ["ready"]


def test_run_jobs_checks_every_sequence():
    job = job_left_waiting()
    fill_sequences(OTHERS)
    operations.pause(queue="unserved")

    run_jobs()

    assert job_states(job) == ["succeeded"]


def test_a_drain_checks_every_sequence_only_after_a_scan_that_led_to_no_job():
    job = job_left_waiting()
    fill_sequences(OTHERS)
    maintenance = make_maintenance()

    for started_if_idle in (0, None, 1, 2):
        maintenance.sweep_before_drain_scan(started_if_idle)
    assert job_states(job) == ["waiting"]
    assert maintenance._feed.call_count == 3  # each wakeup keeps an idle drain from ending

    for _ in range(2):
        maintenance.sweep_before_drain_scan(2)
    assert job_states(job) == ["ready"]
    assert maintenance._feed.call_count == 4


@pytest.mark.parametrize("obsolete", [1, 4, 5, 9, 10, 11, 35])
def test_jobs_behind_obsolete_entries_are_freed_in_order(obsolete, sweeper):
    fill_sequences(["c:a"] * obsolete, state=CANCELLED)
    jobs = [plain.enqueue("a") for _ in range(2)]
    assert job_states(*jobs) == ["ready" if obsolete < 10 else "waiting", "waiting"]

    while any(sweeper.sweep(using="default")):
        pass

    assert job_states(*jobs) == ["ready", "waiting"]
    assert SequenceEntry.objects.count() == 2


def test_a_cancel_deletes_the_entries_behind_the_head():
    head, *others = (plain.enqueue("a") for _ in range(4))

    operations.cancel([job.id for job in others])

    assert str(SequenceEntry.objects.get().job_id) == head.id


def test_many_expired_jobs_do_not_delay_the_next_one(clock):
    for _ in range(15):
        plain.using(expires=timedelta(seconds=1)).enqueue("a")
    job = plain.enqueue("a")
    clock.advance(seconds=2)

    expire_waiting(using="default", now=clock.now)

    assert job_states(job) == ["ready"]


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_a_real_drain_runs_a_job_that_was_left_waiting_on_the_last_page():
    head, second = (add.using(sequence=f"c:{LAST}").enqueue(1) for _ in range(2))
    Job.objects.filter(pk=head.id).update(state=SUCCEEDED)
    fill_sequences(OTHERS)

    small_pages = {"django_backwave.store.sequences.sweep.SWEEP_SIZE": 1}
    with worker("--drain", "--queue", add.queue_name, overrides=small_pages) as process:
        assert process.wait() == 0

    assert job_states(second) == ["succeeded"]
