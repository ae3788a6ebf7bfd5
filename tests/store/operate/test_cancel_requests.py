"""Atomic work at a strict isolation level cancels a running job without conflicting with its heartbeats."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from django.db import transaction

from django_backwave import GiveUp, job, operations
from django_backwave.core.actions import CancelResult
from django_backwave.core.states import JobState
from django_backwave.exceptions import KeyBusy
from django_backwave.models import Action, Job, Mark
from django_backwave.store.operate import actions
from django_backwave.store.settle.atomic import handler_transaction
from django_backwave.testing import run_jobs
from tests.app.models import Entry
from tests.docs.conftest import empty_registries  # noqa: F401
from tests.store.isolation_levels import connected_at
from tests.support.factories import claimed_job, job_row, ready_job, second_connection
from tests.worker.support import make_maintenance

pytestmark = [
    pytest.mark.only_on("postgres", "mysql"),
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("empty_registries"),
]


@pytest.fixture(
    params=["REPEATABLE READ", pytest.param("SERIALIZABLE", marks=pytest.mark.only_on("postgres"))]
)
def other(request, transactional_db):
    """Put the test's connection at a level with a snapshot, and give an alias at READ COMMITTED."""
    with second_connection() as alias, connected_at(request.param):
        yield alias


@pytest.fixture
def running(other):
    return claimed_job(now=None, using=other, name="shop.export", lease=3600)


def outlast_a_heartbeat(other):
    Entry.objects.count()
    leases = Job.objects.using(other).filter(state=JobState.RUNNING.value, name="shop.export")
    leases.update(lease_expires_at=datetime.now(UTC) + timedelta(hours=1))


def strict_work():
    return handler_transaction("default", keeps_level=True)


def cancel_slowly(job_id: str, other: str):
    outlast_a_heartbeat(other)
    operations.cancel([job_id])


def commit_request_and_die(running):
    with mock.patch.object(actions, "carry_out_cancel_requests"), strict_work():
        operations.cancel([running.job_id])


CANCELS = {
    "by id": lambda running: operations.cancel([running.job_id]),
    "by filter": lambda running: operations.cancel_matching(queue=running.queue),
    "before a deletion": lambda running: operations.delete([running.job_id], cancel=True),
}


@pytest.mark.parametrize("way", CANCELS)
def test_a_running_job_is_asked_to_stop_after_a_heartbeat(other, running, way):
    with strict_work():
        outlast_a_heartbeat(other)
        CANCELS[way](running)

    assert job_row(running).cancel_requested_at is not None
    assert not Mark.objects.exists()


def test_an_atomic_job_cancels_in_its_first_attempt(other, running):
    job(name="shop.stop_export", atomic=True)(cancel_slowly).enqueue(str(running.job_id), other)

    assert [each.outcome for each in run_jobs()] == ["succeeded"]
    assert job_row(running).cancel_requested_at is not None


def test_each_job_of_a_mixed_list_has_its_result_and_one_action(other, running):
    ready = ready_job(using=other)

    with strict_work():
        outlast_a_heartbeat(other)
        results = actions.cancel([running.job_id, ready.pk], actor="ann", using="default")

    assert results == {running.job_id: CancelResult.ASKED_TO_STOP, ready.pk: CancelResult.CANCELLED}
    assert sorted(Action.objects.values_list("job_id", flat=True)) == sorted(results)


def test_an_earlier_callback_that_raises_does_not_put_the_cancel_off(running):
    with suppress(ZeroDivisionError), strict_work():
        transaction.on_commit(lambda: 1 / 0)
        operations.cancel([running.job_id])

    assert job_row(running).cancel_requested_at is not None


def test_a_requeue_clears_a_request_that_no_sweep_has_found(running):
    commit_request_and_die(running)
    Job.objects.update(
        state=JobState.DEAD_LETTERED.value, finished_at=datetime.now(UTC), lease_expires_at=None
    )

    operations.requeue([running.job_id])
    make_maintenance()._sweep()

    assert job_row(running).state == JobState.READY


def test_a_rollback_cancels_nothing(running):
    with suppress(GiveUp), strict_work():
        operations.cancel([running.job_id])
        raise GiveUp("No.")
    make_maintenance()._sweep()

    assert job_row(running).cancel_requested_at is None


def test_a_rollback_to_a_savepoint_cancels_nothing(running):
    with strict_work(), transaction.atomic():
        operations.cancel([running.job_id])
        transaction.set_rollback(True)
    make_maintenance()._sweep()

    assert job_row(running).cancel_requested_at is None


def test_a_sweep_cancels_for_a_process_that_died_after_its_commit(running):
    commit_request_and_die(running)
    assert job_row(running).cancel_requested_at is None

    make_maintenance()._sweep()

    assert job_row(running).cancel_requested_at is not None
    assert not Mark.objects.exists()


def test_a_request_outlasts_a_lock_on_its_job(other, running):
    with transaction.atomic(other):
        Job.objects.using(other).select_for_update().get()
        with strict_work():
            operations.cancel([running.job_id])

    make_maintenance()._sweep()

    assert job_row(running).cancel_requested_at is not None


def test_the_request_for_a_deleted_job_is_dropped(running):
    commit_request_and_die(running)
    Job.objects.all().delete()

    make_maintenance()._sweep()

    assert not Mark.objects.exists()


def export():
    pass


def test_replacing_a_running_job_is_refused_without_a_conflict(other):
    task = job(name="shop.export", key="export", on_conflict="replace")(export)
    task.enqueue()
    Job.objects.update(
        state=JobState.RUNNING.value, worker="w", attempt=1, lease_expires_at=datetime.now(UTC)
    )

    with strict_work():
        outlast_a_heartbeat(other)
        with pytest.raises(KeyBusy):
            task.enqueue()


def test_waiting_for_a_running_job_does_not_conflict(other, running):
    with strict_work():
        outlast_a_heartbeat(other)
        child = job(name="shop.mail")(export).using(after=[running.job_id]).enqueue()

    assert Job.objects.get(pk=child.id).state == JobState.WAITING
