"""A lock is asked for the rows that are wanted, and waits for no other, however small the table is."""

from __future__ import annotations

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave.base.ids import new_id
from django_backwave.core.states import JobState
from django_backwave.models import Job, Key
from django_backwave.store.database.locking import lock_rows, skip_locked, write_transaction
from django_backwave.store.operate.actions import cancel, requeue
from tests.store.keyed_jobs import enqueue, keyed_job
from tests.store.races import needs_row_locks, rows_locked
from tests.support.factories import NOW, ready_job, second_connection

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def short_lock_timeout():
    """Let a wait for a lock fail, and soon."""
    settings = {"postgresql": "SET lock_timeout = '3s'", "mysql": "SET innodb_lock_wait_timeout = 3"}
    needs_row_locks()
    with connection.cursor() as cursor:
        cursor.execute(settings[connection.vendor])
    yield
    connection.close()


@pytest.mark.parametrize("operation", [cancel, requeue])
def test_cancel_and_requeue_do_not_wait_for_an_unrelated_locked_job(operation):
    state = JobState.READY if operation is cancel else JobState.DEAD_LETTERED
    first, *wanted = (ready_job(state=state) for _ in range(4))
    with rows_locked(first):
        assert len(operation([job.pk for job in wanted], using="default", now=NOW)) == 3


@pytest.mark.parametrize("lock", [lock_rows, skip_locked])
def test_locking_by_id_locks_no_other_job(lock):
    """MySQL would look for these by their states, and keep whatever it has seen on its way."""
    wanted, *others = (ready_job() for _ in range(9))
    states = [JobState.WAITING, JobState.READY]
    with write_transaction("default"):
        rows = Job.objects.filter(pk__in=[wanted.pk, new_id()], state__in=states).order_by("pk")
        assert len(lock(rows, using="default").values_list("pk")) == 1
        with second_connection() as other, transaction.atomic(using=other):
            free = skip_locked(Job.objects.using(other).order_by("pk"), using=other)
            assert [job.pk for job in free] == sorted(job.pk for job in others)


def test_skip_locked_with_excluded_ids_does_not_force_an_index():
    """MySQL would walk all of the table, and lock what it walks over."""
    wanted, *others = (ready_job(state=JobState.SUCCEEDED, finished_at=NOW) for _ in range(9))
    with write_transaction("default"), CaptureQueriesContext(connection) as sent:
        rows = Job.objects.filter(state=JobState.SUCCEEDED).exclude(pk__in=[job.pk for job in others])
        assert [job.pk for job in skip_locked(rows, using="default")] == [wanted.pk]

    assert "FORCE INDEX" not in sent[0]["sql"]


def test_an_enqueue_waits_for_no_job_of_another_key():
    enqueue(*(keyed_job(key) for key in "abcd"))
    with rows_locked(Job.objects.get(key="a")):
        assert len(enqueue(*(keyed_job(key) for key in "bcd"))) == 3


def test_new_generation_does_not_wait_for_an_unrelated_locked_key():
    enqueue(*(keyed_job(key) for key in "abcd"))
    Job.objects.update(state=JobState.SUCCEEDED)
    with second_connection() as other, transaction.atomic(using=other):
        held = Key.objects.using(other).filter(key="a")
        assert len(lock_rows(held, using=other)) == 1
        told = enqueue(*(keyed_job(key, "new_generation") for key in "bcd"))

    assert [number for _, number in told] == [2, 2, 2]
