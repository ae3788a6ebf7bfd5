"""An idle sweep is one statement, and a backlog of old jobs is pruned beside the poller."""

import threading
from functools import partial

import pytest
from django.db import OperationalError, connection
from django.test.utils import CaptureQueriesContext

from django_backwave import enqueue_many, job
from django_backwave.core.driver.maintenance_timer import SWEEP
from django_backwave.core.latches import BLOCKING, MUST_UNBLOCK
from django_backwave.core.states import JobState
from django_backwave.features.steps.store import events
from django_backwave.models import Event, Job, Latch, SequenceEntry
from django_backwave.store.latches import sweep, unblock
from django_backwave.store.maintenance import expire, lease_grace, retention, sweep_precheck
from django_backwave.worker.database.shared_connection import SharedConnection
from django_backwave.worker.maintenance import pruner
from django_backwave.worker.watched import Watched
from tests.store.maintenance.support import SWEEP_QUERY_BUILDERS
from tests.support.factories import NOW, claimed_job, job_row, job_with_expired_lease, ready_job
from tests.support.processes import WAIT_TIMEOUT, wait_until
from tests.worker.support import make_maintenance, make_runtime

pytestmark = pytest.mark.repeat_on("postgres", "mysql")

WORK = {
    "a lapsed lease": (lease_grace.ending_lease_queries, job_with_expired_lease),
    "a ready job that has expired": (expire.expired_job_queries, partial(ready_job, expires_at=NOW)),
    "a waiting job that has expired": (
        expire.expired_job_queries,
        partial(ready_job, expires_at=NOW, state=JobState.WAITING.value),
    ),
    "a parent": (sweep.sweep_queries, partial(ready_job, latching=BLOCKING)),
    "a parent that has ended": (sweep.sweep_queries, partial(ready_job, latching=MUST_UNBLOCK)),
    "a fresh latch": (
        sweep.sweep_queries,
        lambda: Latch.objects.create(
            parent_id=ready_job().pk, child_id=ready_job().pk, if_failed=0, fresh=True
        ),
    ),
    "a fresh event": (
        events.sweep_queries,
        lambda: Event.objects.create(job_id=ready_job().pk, name="paid", value=1, sent_at=NOW, fresh=True),
    ),
}


@job
def do_nothing() -> None: ...


@pytest.mark.django_db
class TestSweep:
    @pytest.mark.parametrize(("finder", "make"), WORK.values(), ids=WORK)
    def test_find_pending_work_detects_each_kind_of_sweep_work(self, finder, make):
        claimed_job(now=None)
        assert sweep_precheck.find_pending_work(SWEEP_QUERY_BUILDERS, using="default").due == set()

        make()

        assert sweep_precheck.find_pending_work(SWEEP_QUERY_BUILDERS, using="default").due == {finder}

    def test_idle_sweep_runs_one_query(self, django_assert_num_queries):
        worker = make_maintenance()
        worker.run_batch(SWEEP)  # with the walks that come once a minute
        worker._add_ons[1]._revive_at = float("inf")

        with django_assert_num_queries(1):
            assert not worker.run_batch(SWEEP)

    @pytest.mark.parametrize("has_sequence", [False, True])
    def test_sweep_of_a_backlog_of_parents_reads_entries_only_if_a_sequence_exists(self, has_sequence):
        """Such a sweep runs once for each batch of parents, without a pause."""
        enqueue_many(do_nothing, [((), {})] * (unblock.BATCH_SIZE + 1))
        Job.objects.update(state=JobState.SUCCEEDED, latching=MUST_UNBLOCK)
        if has_sequence:
            do_nothing.using(sequence="invoices").enqueue()
        worker = make_maintenance()
        assert worker.run_batch(SWEEP)

        with CaptureQueriesContext(connection) as statements:
            worker.run_batch(SWEEP)

        assert any(SequenceEntry._meta.db_table in each["sql"] for each in statements) is has_sequence
        assert not Job.objects.filter(latching=MUST_UNBLOCK).exists()

    def test_sweep_retries_abandoned_jobs_and_cancels_expired_ones(self):
        abandoned, late = job_with_expired_lease(), ready_job(expires_at=NOW)

        make_maintenance().run_batch(SWEEP)

        assert (job_row(abandoned).job_state, job_row(late).job_state) == (JobState.READY, JobState.CANCELLED)


@pytest.mark.django_db(transaction=True)
class TestBacklog:
    @pytest.fixture
    def slices(self, monkeypatch):
        """Leave seven old jobs, two for each slice. Return the threads that have done the slices."""
        for _ in range(7):
            ready_job(state=JobState.SUCCEEDED.value, finished_at=NOW.replace(year=2001))
        threads, prune = [], retention.prune

        def two(**options):
            threads.append(threading.current_thread())
            return prune(limit=2, **options)

        monkeypatch.setattr(retention, "prune", two)
        monkeypatch.setattr(retention, "BATCH_SIZE", 2)
        monkeypatch.setattr(
            SharedConnection, "_acquire_connection", lambda _: False
        )  # no worker would close it
        return threads

    def in_other_threads(self, monkeypatch, do):
        prune = retention.prune

        def first_do(**options):
            if threading.current_thread() is not threading.main_thread():
                do()
            return prune(**options)

        monkeypatch.setattr(retention, "prune", first_do)

    def test_prune_backlog_moves_to_a_thread_after_the_first_batch_except_on_sqlite(self, slices):
        worker = pruner.Pruner(make_runtime(), Watched("poller"))

        wait_until(lambda: not worker.prune())

        assert not Job.objects.exists()
        mine = [each is threading.current_thread() for each in slices]
        assert mine == ([True] * 4 if connection.vendor == "sqlite" else [True, False, False, False, True])

    @pytest.mark.only_on("postgres", "mysql")
    def test_poller_prunes_the_backlog_if_the_prune_thread_cannot_connect(self, slices, monkeypatch):
        tries = []

        def refuse():
            tries.append(1)
            raise OperationalError("too many connections")

        self.in_other_threads(monkeypatch, refuse)
        worker = pruner.Pruner(make_runtime(), Watched("poller"))

        wait_until(lambda: not worker.prune())

        assert (Job.objects.count(), len(tries)) == (0, 1)

    @pytest.mark.only_on("postgres", "mysql")
    def test_hung_prune_batch_blocks_neither_the_poller_nor_further_pruning(self, slices, monkeypatch):
        go_on = threading.Event()
        self.in_other_threads(monkeypatch, lambda: go_on.wait(WAIT_TIMEOUT))
        worker = pruner.Pruner(make_runtime(), Watched("poller"))
        try:
            assert [worker.prune() for _ in range(5)] == [True] * 5
            assert Job.objects.count() == 5
            monkeypatch.setattr(pruner, "HUNG_AFTER_SECONDS", 0.0)
            wait_until(lambda: not worker.prune())
            assert not Job.objects.exists()
        finally:
            go_on.set()
            worker._thread.join(WAIT_TIMEOUT)
