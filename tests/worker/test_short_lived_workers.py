"""Workers that sweep only once, as with a low ``--max-jobs``, together reach the later pages."""

from datetime import timedelta
from unittest.mock import Mock

import pytest

from django_backwave.amqp import reads
from django_backwave.amqp.add_on import MessagesAddOn
from django_backwave.base.ids import _to_uuid7
from django_backwave.core.driver.maintenance_timer import SWEEP
from django_backwave.core.states import READY, SUCCEEDED
from django_backwave.features.logs.store import pick_random_prune_start
from django_backwave.models import Job, Latch, Outgoing
from django_backwave.store.latches import queries, stranded_children
from django_backwave.store.latches.sweep import LatchSweeper, Pager
from tests.amqp.support import echo
from tests.support.factories import NOW, ready_job
from tests.worker.support import make_maintenance, make_runtime

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]

MAX_WORKERS = 300


@pytest.fixture
def last_parent_and_child(monkeypatch):
    parents = [echo.enqueue(number) for number in range(8)]
    children = [echo.using(after=[parent]).enqueue(0) for parent in parents]
    LatchSweeper().sweep(using="default")
    monkeypatch.setattr(queries, "BATCH_SIZE", 2)
    monkeypatch.setattr(stranded_children, "BATCH_SIZE", 2)
    return parents[-1], children[-1]


def is_freed_by_new_workers(job):
    for _ in range(MAX_WORKERS):
        make_maintenance().run_batch(SWEEP)
        if Job.objects.get(pk=job.id).state == READY:
            return True
    return False


def test_a_parent_that_ended_without_freeing_its_child_is_found(last_parent_and_child):
    parent, child = last_parent_and_child
    Job.objects.filter(pk=parent.id).update(state=SUCCEEDED)

    assert is_freed_by_new_workers(child)


def test_a_stranded_child_is_found(last_parent_and_child):
    _, child = last_parent_and_child
    Latch.objects.filter(child_id=child.id).update(ended_as=SUCCEEDED)

    assert is_freed_by_new_workers(child)


def test_the_random_start_of_the_log_prune_reaches_the_last_id():
    *_, last = (ready_job(id=_to_uuid7((10**12 + millis) << 74 | 1)) for millis in range(8))

    pages = (Pager(2, pick_random_prune_start).next(Job.objects.all(), "state") for _ in range(MAX_WORKERS))

    assert any(last.pk in page for page in pages)


def test_the_last_message_sequence_gets_its_missing_job(monkeypatch):
    monkeypatch.setattr(reads, "MAX_ROWS_PER_READ", 2)
    monkeypatch.setattr(reads, "MAX_READS_PER_SEARCH", 1)
    for name in "abcdef":
        Outgoing.objects.create(sequence=name, message={}, created_at=NOW - timedelta(days=1000))
    flushes = Job.objects.filter(key="sequence:f")

    for _ in range(MAX_WORKERS):
        add_on = MessagesAddOn(make_runtime(), Mock())
        add_on._revive_at = 0
        add_on.sweep()
        if flushes.exists():
            break

    assert flushes.exists()
