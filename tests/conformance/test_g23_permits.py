"""G23: at a strict isolation level, atomic work commits at most once, and only under a live lease."""

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from django.db import OperationalError, transaction
from django.tasks.signals import task_finished

from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.outcome import (
    Cancelled,
    Failed,
    InDoubt,
    Succeeded,
    timeout_outcome,
)
from django_backwave.core.protocol import SettleVerdict, StopReason
from django_backwave.core.states import JobState
from django_backwave.models import Job, Mark, Tag
from django_backwave.models.mark import PERMIT_NAME
from django_backwave.signals import job_abandoned
from django_backwave.store.claim.release import release_unknown_leases
from django_backwave.store.common import permits, quarantine
from django_backwave.store.common.permits import Permit
from django_backwave.store.common.quarantine import UnreadableJob
from django_backwave.store.database import clock, failpoint
from django_backwave.store.maintenance.expire import expire, expire_dead_worker
from django_backwave.store.settle.atomic import (
    CompletionState,
    LeaseGone,
    atomic_job_transaction,
    grant_permit,
    handler_transaction,
)
from django_backwave.store.settle.settle import settle
from django_backwave.worker.reporting.django_signals import SignalSender
from django_backwave.worker.running.state import AttemptState
from tests.app.models import Account, Entry
from tests.store.isolation_levels import (
    STRICT_LEVELS,
    connected_at,
    prevents_lost_updates,
    worker_environment,
)
from tests.support.factories import (
    OTHER_WORKER,
    WORKER,
    attempt_outcomes,
    claimed_job,
    job_row,
    make_report,
    second_connection,
)
from tests.support.processes import wait_until
from tests.worker import support
from tests.worker.overrides import QUICK_TIMEOUT_GRACE
from tests.worker.running.atomic_support import enqueue

pytestmark = [
    pytest.mark.guarantee("G23"),
    pytest.mark.needs("row_locks"),
    pytest.mark.django_db(transaction=True),
]

ERROR = timeout_outcome(1).error
HANDLERS = {"BACKWAVE_TEST_MODULES": "tests.worker.strict_handlers"}


@pytest.fixture(params=STRICT_LEVELS)
def level(request):
    return request.param


@pytest.fixture
def other(transactional_db):
    """An alias at READ COMMITTED, as a worker's own connections are."""
    with second_connection() as alias:
        yield alias


@pytest.fixture
def _strict_session(level, other):
    with connected_at(level):
        yield
    failpoint.disarm()


class Crash(BaseException):
    """Stands for the death of the process."""


@contextmanager
def receiving(signal, function):
    def receiver(**arguments):
        function(**arguments)

    signal.connect(receiver)
    try:
        yield
    finally:
        signal.disconnect(receiver)


def raising(error):
    def action():
        raise error

    return action


def in_an_hour():
    return datetime.now(UTC) + timedelta(hours=1)


def run_with_permit(claimed, during=lambda: None, *, worker=WORKER, lease_end=in_an_hour):
    """Run an atomic job that writes an entry, and what comes `during` it."""

    def grant():
        permit_id, granted_at = grant_permit(claimed.key, worker=worker, using="default")
        return Permit(permit_id, claimed.key, granted_at, lease_end)

    def report():
        return make_report(claimed, Succeeded('"done"'), tags=(("shop", "7"),), progress='{"done": 3}')

    completion = CompletionState()
    with atomic_job_transaction(
        completion, claimed, worker=worker, report=report, using="default", grant=grant
    ):
        Entry.objects.create(key="written")
        during()
    return completion


def job_that_crashed_after_its_commit():
    claimed = claimed_job(now=None)
    failpoint.arm("permit: committed", raising(Crash))
    with pytest.raises(Crash):
        run_with_permit(claimed)
    failpoint.disarm()
    assert job_row(claimed).state == JobState.RUNNING
    return claimed


def settle_outcome(claimed, outcome, using, **changes):
    report = make_report(claimed, outcome, **changes)
    return settle([report], worker=WORKER, unroutable_grace=0.0, using=using)[claimed.key]


def sweep(claimed, using):
    return expire(jitter=lambda: 0.0, using=using, now=in_an_hour())


def cancel_and_settle(claimed, using):
    Job.objects.using(using).update(cancel_requested_at=clock.read(using))
    settle_outcome(claimed, Cancelled(), using, may_hold_permit=True)


#: Each write that ends a lease.
LEASE_ENDINGS = {
    "sweep": sweep,
    "dead worker": lambda _, using: expire_dead_worker(WORKER, ordered=False, jitter=float, using=using),
    "stopped worker": lambda _, using: expire_dead_worker(WORKER, ordered=True, jitter=float, using=using),
    "unknown lease": lambda _, using: release_unknown_leases([], worker=WORKER, using=using),
    "timeout": lambda claimed, using: settle_outcome(claimed, timeout_outcome(1), using),
    "dead runner": lambda claimed, using: settle_outcome(claimed, Failed(ERROR), using, may_hold_permit=True),
    "lost reply": lambda claimed, using: settle_outcome(claimed, InDoubt(ERROR), using, may_hold_permit=True),
    "cancel": cancel_and_settle,
}


@pytest.mark.usefixtures("_strict_session")
class TestPermit:
    def test_writes_and_success_commit_although_a_heartbeat_has_changed_the_job(self, other):
        claimed = claimed_job(now=None)

        def beat():
            Job.objects.using(other).update(lease_expires_at=in_an_hour(), cancel_requested_at=in_an_hour())

        assert run_with_permit(claimed, beat).copy_error is None
        assert Entry.objects.using(other).count() == 1
        assert (job_row(claimed).output, attempt_outcomes(claimed)) == ("done", [(1, "succeeded")])
        assert not Mark.objects.exists()

    def test_the_job_has_succeeded_before_any_callback_runs(self):
        claimed, states = claimed_job(now=None), []

        run_with_permit(claimed, lambda: transaction.on_commit(lambda: states.append(job_row(claimed).state)))

        assert states == [JobState.SUCCEEDED]

    def test_the_permit_is_not_among_the_jobs_marks(self):
        claimed = claimed_job(now=None)
        grant_permit(claimed.key, worker=WORKER, using="default")

        assert Mark.objects.count() == 1
        assert not job_row(claimed).marks.exists()

    def test_a_second_worker_with_the_same_attempt_number_gets_no_permit(self):
        claimed = claimed_job(now=None)
        grant_permit(claimed.key, worker=WORKER, using="default")

        with pytest.raises(LeaseGone):
            run_with_permit(claimed, worker=OTHER_WORKER)

        assert not Entry.objects.exists()

    def test_an_expired_lease_gets_no_permit(self):
        claimed = claimed_job(now=None)
        support.end_lease(job_row(claimed))

        with pytest.raises(LeaseGone):
            run_with_permit(claimed)

    def test_a_permit_of_an_expired_lease_commits_nothing_even_before_a_sweep(self):
        claimed = claimed_job(now=None)

        with pytest.raises(LeaseGone):
            run_with_permit(claimed, lease_end=lambda: datetime.now(UTC) - timedelta(minutes=1))

        assert not Entry.objects.exists()

    def test_a_permit_fits_only_its_own_job_and_attempt_and_only_once(self):
        claimed, stranger = claimed_job(now=None), claimed_job(now=None)
        permit_id, granted_at = grant_permit(claimed.key, worker=WORKER, using="default")

        def use(key):
            with handler_transaction("default"):
                return permits.use_for_step(
                    Permit(permit_id, key, granted_at, in_an_hour), reset_to=3, using="default"
                )

        assert not use(stranger.key)
        assert not use(claimed._replace(attempt=2).key)
        assert use(claimed.key)
        assert not use(claimed.key)

    @pytest.mark.parametrize("ending", LEASE_ENDINGS)
    def test_nothing_commits_after_the_lease_was_ended(self, other, ending):
        claimed = claimed_job(now=None)

        with pytest.raises((LeaseGone, OperationalError)):
            run_with_permit(claimed, lambda: LEASE_ENDINGS[ending](claimed, other))

        assert not Entry.objects.exists()
        assert job_row(claimed).state not in (JobState.RUNNING, JobState.SUCCEEDED)

    @pytest.mark.parametrize("ending", LEASE_ENDINGS)
    def test_a_commit_in_flight_keeps_its_job(self, other, ending):
        claimed = claimed_job(now=None)
        failpoint.arm("permit: used", lambda: LEASE_ENDINGS[ending](claimed, other))

        run_with_permit(claimed)

        assert Entry.objects.count() == 1
        assert attempt_outcomes(claimed) == [(1, "succeeded")]

    @pytest.mark.parametrize("ending", LEASE_ENDINGS)
    def test_committed_writes_end_as_a_success_whatever_ends_the_lease(self, other, ending):
        claimed = job_that_crashed_after_its_commit()

        LEASE_ENDINGS[ending](claimed, other)

        row = job_row(claimed)
        assert (row.state, row.output, row.progress) == (JobState.SUCCEEDED, "done", {"done": 3})
        assert attempt_outcomes(claimed) == [(1, "succeeded")]
        assert list(Tag.objects.values_list("key", "value")) == [("shop", "7")]
        assert not Mark.objects.exists()

    def test_committed_writes_end_as_a_success_although_the_row_is_unreadable(self, other):
        claimed = job_that_crashed_after_its_commit()
        # PostgreSQL can't store an unreadable value.
        row = UnreadableJob(
            claimed.job_id, str(claimed.job_id), {Job._meta.get_field("due_at"): "0000-00-00"}
        )

        with mock.patch.object(quarantine, "find_unreadable_jobs", return_value=[row]):
            quarantine.quarantine_unreadable_jobs(using=other, now=in_an_hour())

        assert Job.objects.values_list("state", flat=True).get() == JobState.SUCCEEDED
        assert attempt_outcomes(claimed) == [(1, "succeeded")]

    def test_a_job_whose_writes_have_committed_gets_no_second_permit(self):
        claimed = job_that_crashed_after_its_commit()

        with pytest.raises(LeaseGone):
            grant_permit(claimed.key, worker=WORKER, using="default")

        assert job_row(claimed).state == JobState.SUCCEEDED

    def test_a_success_that_the_sweep_has_reported_is_not_reported_by_its_worker_too(self, other):
        claimed = job_that_crashed_after_its_commit()

        [lease] = sweep(claimed, other)

        assert lease.state is JobState.SUCCEEDED
        assert settle_outcome(claimed, InDoubt(ERROR), other, may_hold_permit=True) is SettleVerdict.STALE

    def test_a_success_that_the_sweep_writes_is_signalled_as_finished_and_not_as_abandoned(self, other):
        [lease] = sweep(job_that_crashed_after_its_commit(), other)
        finished, abandoned = mock.Mock(), mock.Mock()

        with receiving(task_finished, finished), receiving(job_abandoned, abandoned):
            SignalSender().send_abandoned(lease)

        assert finished.call_args.kwargs["task_result"].status == "SUCCESSFUL"
        assert not abandoned.called

    def test_the_confirmed_end_of_a_lease_follows_its_renewals(self):
        switch, at = StopSwitch(lease_ends=60.0, clock=lambda: 0.0), in_an_hour()
        attempt = AttemptState(claimed_job(now=None), None, None, switch, 0.0)
        assert attempt.confirmed_lease_end(at, 10.0) == at + timedelta(seconds=50)

        switch.extend_lease(600.0)
        assert attempt.confirmed_lease_end(at, 10.0) == at + timedelta(seconds=590)

        switch.request_stop(StopReason.LEASE_LOST)
        assert attempt.confirmed_lease_end(at, 10.0) == at

    def test_a_resent_timeout_learns_that_its_job_has_succeeded(self, other):
        claimed = job_that_crashed_after_its_commit()

        assert settle_outcome(claimed, timeout_outcome(1), other) is SettleVerdict.LANDED
        assert settle_outcome(claimed, timeout_outcome(1), other, sent_before=True) is SettleVerdict.LANDED

    @pytest.mark.parametrize("ending", ["sweep", "dead runner"])
    def test_a_crash_after_a_steps_commit_keeps_the_reset_of_the_failures(self, other, ending):
        claimed = claimed_job(now=None, max_attempts=3)._replace(failures=2)
        Job.objects.update(failures=2)
        permit_id, granted_at = grant_permit(claimed.key, worker=WORKER, using="default")
        with handler_transaction("default"):
            permits.use_for_step(
                Permit(permit_id, claimed.key, granted_at, in_an_hour), reset_to=3, using="default"
            )

        LEASE_ENDINGS[ending](claimed, other)

        assert (job_row(claimed).state, job_row(claimed).failures) == (JobState.READY, 1)


def worker(level, *arguments, **environment):
    return support.worker("--poll", "0.1", *arguments, **HANDLERS, **worker_environment(level), **environment)


def balance():
    return Account.objects.get().cents


KINDS = ["job", "runner", "block", "step", "loop"]


@pytest.mark.slow
class TestWorkers:
    @pytest.fixture(autouse=True)
    def _account(self, transactional_db):
        Account.objects.create(cents=0)

    def test_each_concurrent_deposit_counts_and_none_fails(self, level):
        jobs = [enqueue(f"strict.deposit_in_{kind}", max_attempts=2) for _ in range(8) for kind in KINDS]

        with worker(level, "--concurrency", "6"):
            rows = [support.wait_for_state(each, JobState.SUCCEEDED) for each in jobs]

        if prevents_lost_updates(level):
            assert balance() == len(jobs)
        assert {row.failures for row in rows} == {0}
        assert not Mark.objects.filter(name=PERMIT_NAME).exists()

    @pytest.mark.parametrize("point", failpoint.PERMIT_POINTS)
    @pytest.mark.parametrize("kind", ["job", "step"])
    def test_a_deposit_counts_once_wherever_its_worker_crashes(self, level, kind, point, tmp_path):
        deposit = enqueue(f"strict.deposit_in_{kind}")
        with worker(level, BACKWAVE_TEST_CRASH_AT=point, BACKWAVE_TEST_FOLDER=str(tmp_path)) as crashing:
            crashing.wait()
        support.end_lease(deposit)

        with worker(level):
            support.wait_for_state(deposit, JobState.SUCCEEDED)

        assert (tmp_path / "crashed").exists()
        assert balance() == 1

    def test_a_job_succeeds_if_its_runner_dies_after_the_commit(self, level, tmp_path):
        deposit = enqueue("strict.deposit_in_runner", max_attempts=1)

        with worker(level, BACKWAVE_TEST_CRASH_AT="permit: committed", BACKWAVE_TEST_FOLDER=str(tmp_path)):
            support.wait_for_state(deposit, JobState.SUCCEEDED)

        assert (tmp_path / "crashed").exists()
        assert balance() == 1

    @pytest.mark.parametrize(
        "name",
        ["strict.deposit_slowly", "strict.deposit_slowly_in_runner"],
    )
    def test_heartbeats_and_progress_cause_no_conflict(self, level, name, tmp_path):
        deposit = enqueue(name, tmp_path)

        with worker(level):
            wait_until((tmp_path / "started").exists)
            wait_until(lambda: support.reload_job(deposit).progress)
            support.wait_for_renewal(deposit)
            (tmp_path / "go").touch()
            support.wait_for_state(deposit, JobState.SUCCEEDED)

        assert support.attempt_history(deposit) == [(1, "succeeded")]
        assert balance() == 1

    def test_a_handler_that_ignores_its_timeout_commits_nothing(self, level, tmp_path):
        deposit = enqueue("strict.deposit_slowly", tmp_path, timeout_seconds=0.1, max_attempts=1)

        with worker(level, overrides=QUICK_TIMEOUT_GRACE) as running:
            support.wait_for_state(deposit, JobState.DEAD_LETTERED)
            (tmp_path / "go").touch()
            running.wait_for("action=late_result_refused")

        assert balance() == 0
