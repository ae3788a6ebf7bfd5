"""A `(str, Enum)` member and its text are one key, also if its row is stored under the member's name."""

from hashlib import blake2b
from uuid import UUID

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_backwave import JobState, operations
from django_backwave.core.keys import Admission
from django_backwave.models import Job, Key
from django_backwave.store.enqueue.unique import keys
from django_backwave.store.maintenance import key_retention, retention
from django_backwave.store.operate.actions import cancel
from django_backwave.store.operate.run_again import run_again
from tests.client.keyed_handlers import Size, keyless
from tests.store.keyed_jobs import enqueue, enqueue_one, keyed_job
from tests.store.races import needs_row_locks, run_behind_transaction
from tests.support.factories import NOW, now_plus

pytestmark = pytest.mark.django_db

NEW, RETURN = Admission.NEW, Admission.RETURN
TEXT, MEMBER = {"queue": "large", "key": "large"}, {"queue": Size.LARGE, "key": Size.LARGE}
ID = Key.id_of("large", "large")
FORMER_ID = UUID(bytes=blake2b(b"Size.LARGE\0Size.LARGE", digest_size=16).digest(), version=5)


def store_twin(**options):
    """Begin a generation that only the row with the former id knows."""
    others = list(Key.objects.filter(pk=ID))
    Key.objects.filter(pk=ID).delete()
    Key.objects.filter(pk=FORMER_ID).update(id=ID)
    landed = enqueue_one(**TEXT, **options)
    Key.objects.filter(pk=ID).update(id=FORMER_ID)
    Key.objects.bulk_create(others)
    return landed


def cancel_enqueued_job(landed):
    cancel([landed.job_id], using="default", now=NOW)
    return landed


def prune_jobs_and_keys(now):
    retention.prune(keep_done=1.0, keep_dead=1.0, using="default", now=now)
    key_retention.prune_keys(using="default", now=now)


def large(order_id):
    return Size.LARGE


@pytest.mark.parametrize(
    "member", [{"queue_name": Size.LARGE}, {"key": Size.LARGE}, {"key": large}], ids=["queue", "key", "made"]
)
@pytest.mark.parametrize("order", [1, -1])
def test_enum_member_and_its_string_value_are_the_same_key(member, order):
    by_text = keyless.using(queue_name="large", key="large")

    first, second = (task.enqueue(7) for task in [by_text, by_text.using(**member)][::order])

    assert (second.id, second.created) == (first.id, False)


def test_enum_key_returns_the_new_job_after_run_again():
    task = keyless.using(queue_name=Size.LARGE, key=Size.LARGE)
    first = task.enqueue(7)
    first.cancel()

    [again] = operations.run_again([first.id]).values()

    assert task.enqueue(7).id == str(again.job_id)


def test_pruned_job_with_an_enum_key_can_be_a_parent():
    task = keyless.using(queue_name=Size.LARGE, key=Size.LARGE)
    parent = task.enqueue(7)
    Job.objects.update(state=JobState.SUCCEEDED, finished_at=NOW)
    prune_jobs_and_keys(now_plus(9))

    assert keyless.using(after=parent).enqueue(8).state is JobState.READY
    assert task.enqueue(7).state is JobState.SUCCEEDED


def test_batch_mixing_enum_and_string_keys_creates_one_job():
    assert enqueue(keyed_job(**TEXT), keyed_job(**MEMBER), keyed_job("large", queue=Size.LARGE)) == [
        (NEW, 1),
        (RETURN, 1),
        (RETURN, 1),
    ]
    assert set(Key.objects.values_list("job_id", flat=True)) == {Job.objects.get().pk}


def test_enum_key_has_one_row_which_is_pruned_after_the_window():
    cancel_enqueued_job(enqueue_one(**MEMBER, window=60.0))

    prune_jobs_and_keys(now_plus(59))
    assert Key.objects.count() == 1
    prune_jobs_and_keys(now_plus(60))
    assert Key.objects.count() == 0


def test_string_key_needs_no_query_for_a_twin():
    with CaptureQueriesContext(connection) as sent:
        enqueue_one(**TEXT)

    on_keys = [each for each in sent if Key._meta.db_table in each["sql"]]
    assert len(on_keys) == (1 if connection.features.can_return_columns_from_insert else 2)


@pytest.mark.parametrize("is_pruned", [False, True])
def test_twin_is_found_by_enum_member_and_then_by_string(is_pruned):
    old = cancel_enqueued_job(store_twin())
    if is_pruned:
        prune_jobs_and_keys(now_plus(9))

    assert [enqueue_one(**each, now=now_plus(10)).job_id for each in (MEMBER, TEXT, MEMBER)] == [
        old.job_id
    ] * 3
    assert Job.objects.count() == (not is_pruned)


@pytest.mark.parametrize("later", ["member", "text"])
def test_merging_key_rows_keeps_the_later_generation_and_the_longer_window(later):
    ids = {
        "member": cancel_enqueued_job(store_twin(window=60.0, now=now_plus(later == "member"))).job_id,
        "text": enqueue_one(**TEXT, window=600.0, now=now_plus(0.5)).job_id,
    }
    cancel([ids["text"]], using="default", now=NOW)

    assert enqueue_one(**MEMBER, window=60.0, now=now_plus(2)).job_id == ids[later]
    assert Key.objects.get(pk=ID).forget_at == now_plus(600.5)


def test_twin_returns_the_new_job_after_run_again():
    [again] = run_again([cancel_enqueued_job(store_twin()).job_id], using="default", now=now_plus(1)).values()

    assert enqueue_one(**MEMBER, now=now_plus(2)).job_id == again.job_id


def test_copied_twin_does_not_override_a_newer_generation_with_an_earlier_time():
    cancel_enqueued_job(enqueue_one(**MEMBER, now=now_plus(2)))
    copy = Key.objects.get()
    copy.pk, copy.settled_as = FORMER_ID, JobState.CANCELLED
    copy.save()
    second = cancel_enqueued_job(enqueue_one(**TEXT, on_conflict="new_generation", now=now_plus(1)))

    assert enqueue_one(**MEMBER, now=now_plus(3)).job_id == second.job_id


def test_enqueue_deletes_the_twin_and_continues_its_generations():
    cancel_enqueued_job(store_twin())

    assert enqueue(**MEMBER, on_conflict="new_generation") == [(NEW, 2)]
    assert Key.objects.get().pk == ID


def test_twin_whose_text_was_erased_keeps_its_key_taken():
    old = store_twin()
    Key.objects.update(key="")

    assert enqueue_one(**MEMBER).job_id == old.job_id


@pytest.mark.django_db(transaction=True)
def test_concurrent_enqueues_both_find_the_twins_job():
    needs_row_locks()
    old = store_twin()

    second = run_behind_transaction(
        lambda other: keys.enqueue([keyed_job(**MEMBER)], using=other), lambda: enqueue_one(**MEMBER)
    )

    assert second.job_id == old.job_id
    assert Job.objects.count() == 1


def test_string_key_equal_to_a_members_name_is_a_different_key():
    other = enqueue_one(key="Size.LARGE")

    assert enqueue(key=Size.LARGE) == [(NEW, 1)]
    assert enqueue_one(key="Size.LARGE").job_id == other.job_id


def test_task_enqueue_with_enum_members_finds_the_twin():
    old = store_twin(names=(keyless.job_name,))

    assert keyless.using(queue_name=Size.LARGE, key=large).enqueue(7).id == str(old.job_id)
