"""Keys at the store's door: what an enqueue comes to, what is written, what is remembered (G1)."""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from uuid import UUID

import pytest
from django.db import connection, transaction
from django.db.models.signals import post_init

from django_backwave.core.actions import ChangeResult, RequeueResult
from django_backwave.core.driver.maintenance_timer import PRUNE
from django_backwave.core.keys import Admission
from django_backwave.core.outcome import Released, Snoozed, Unroutable
from django_backwave.core.states import JobState
from django_backwave.exceptions import ForeignTransaction
from django_backwave.models import Job, Key, Tag
from django_backwave.store.database import clock
from django_backwave.store.enqueue.unique import key_locks, key_rows, keys, result
from django_backwave.store.maintenance import key_retention, retention
from django_backwave.store.maintenance.expire import expire, expire_dead_worker
from django_backwave.store.maintenance.retention import prune
from django_backwave.store.operate.actions import cancel, requeue
from django_backwave.store.operate.change_jobs import change
from tests.app.models import Invoice
from tests.client.keyed_handlers import Size
from tests.store.keyed_jobs import (
    claim_and_settle,
    claim_next,
    enqueue,
    enqueue_expecting_conflict,
    enqueue_one,
    generations,
    key_row,
    keyed_job,
)
from tests.support.factories import (
    FAILED,
    LEASE,
    NOW,
    SUCCEEDED,
    WORKER,
    claim,
    job_row,
    make_report,
    now_plus,
    settle_reports,
)
from tests.worker.support import make_maintenance

pytestmark = pytest.mark.django_db

NEW, RETURN, REPLACE, DUPLICATE, BUSY, TAKEN, OTHER_DATABASE, UNLATCHED = Admission
DAY = 24 * 3600.0


def prune_at(seconds, **options):
    return prune(**{"keep_done": 1.0, "keep_dead": 1.0} | options, using="default", now=now_plus(seconds))


# Generations.


def test_key_is_unique_per_queue():
    """The same key in another queue is other work."""
    assert enqueue(key="k") == [(NEW, 1)]
    assert enqueue(key="k", queue="other") == [(NEW, 1)]
    assert enqueue(key="k") == [(RETURN, 1)]
    assert Job.objects.count() == Key.objects.count() == 2


def test_new_generation_increments_the_generation_number():
    for number in (1, 2, 3):
        assert enqueue(on_conflict="new_generation") == [(NEW, number)]
        claim_and_settle()
    assert generations() == [(number, JobState.SUCCEEDED) for number in (1, 2, 3)]


def test_key_row_records_its_latest_generation():
    landed = enqueue_one(window=60.0)

    key = key_row()
    assert (key.queue, key.key, key.name) == ("default", "k", "shop.send_receipt")
    assert (key.generation, key.job_id) == (1, landed.job_id)
    assert (key.enqueued_at, key.used_at, key.forget_at) == (NOW, NOW, now_plus(60))
    assert key.settled_as is None

    claim_and_settle()
    second = enqueue_one(window=60.0, on_conflict="new_generation", now=now_plus(9))
    key.refresh_from_db()
    assert (key.generation, key.job_id, key.enqueued_at) == (2, second.job_id, now_plus(9))
    assert (key.forget_at, key.used_at) == (now_plus(69), now_plus(9))


def test_on_conflict_return_returns_the_existing_job_unchanged():
    first = enqueue_one()
    before = Job.objects.values().get()

    again = enqueue_one(payload='{"args":[2],"kwargs":{}}', priority=9, tags=(("", "vip"),), now=now_plus(5))

    assert again == first._replace(admission=RETURN, job=Job.objects.get())
    assert Job.objects.values().get() == before
    assert not Tag.objects.exists()


@pytest.mark.parametrize("outcome", [SUCCEEDED, FAILED], ids=["succeeded", "dead-lettered"])
def test_forever_window_returns_a_finished_job(outcome):
    first = enqueue_one(max_attempts=1)
    claim_and_settle(outcome)

    again = enqueue_one(now=now_plus(DAY * 365))

    assert (again.admission, again.job_id, again.generation) == (RETURN, first.job_id, 1)
    assert again.settled_as is job_row(Job(pk=first.job_id)).job_state


def test_on_conflict_reject_reports_the_existing_job():
    first = enqueue_one()

    assert enqueue_expecting_conflict(on_conflict="reject") == first._replace(admission=DUPLICATE)


def test_new_generation_is_refused_while_the_job_is_unfinished():
    first = enqueue_one()

    assert enqueue_expecting_conflict(on_conflict="new_generation") == first._replace(admission=BUSY)
    claim_next()
    assert enqueue_expecting_conflict(on_conflict="new_generation").admission is BUSY


def test_enqueueing_the_same_job_id_twice_returns_the_existing_job():
    """As a prepared enqueue may be: its id tells nothing of whether it is new."""
    job = keyed_job()
    assert enqueue(job) == [(NEW, 1)]
    assert enqueue(job, now=now_plus(1)) == [(RETURN, 1)]


# Replace.


def test_replace_overwrites_payload_and_options_but_keeps_id_and_generation():
    """Payload, due time, policy, tags, expiry, headers and schema; id, generation and enqueue stay."""
    first = enqueue_one(tags=(("", "old"),), expires=now_plus(50), headers='{"a":1}', schema="receipt/1")
    changes = {
        "payload": '{"args":[2],"kwargs":{}}',
        "run_after": now_plus(500),
        "priority": 7,
        "max_attempts": 9,
        "lease_seconds": 33.0,
        "timeout_seconds": 44.0,
        "headers": '{"b":2}',
        "schema": "receipt/2",
        "expires": 900.0,
    }

    told = enqueue_one(on_conflict="replace", now=now_plus(20), tags=(("", "new"),), **changes)

    assert told == first._replace(admission=REPLACE)
    job = Job.objects.get()
    assert (job.pk, job.generation, job.key, job.enqueued_at) == (first.job_id, 1, "k", NOW)
    assert (job.payload, job.headers, job.schema) == ({"args": [2], "kwargs": {}}, {"b": 2}, "receipt/2")
    assert (job.due_at, job.expires_at) == (now_plus(500), now_plus(920))
    assert (job.priority, job.max_attempts, job.lease_seconds, job.timeout_seconds) == (7, 9, 33.0, 44.0)
    assert list(Tag.objects.values_list("job_id", "value")) == [(first.job_id, "new")]
    assert (key_row().generation, key_row().enqueued_at) == (1, NOW)


def test_replace_without_a_due_time_is_due_at_once():
    enqueue_one(run_after=now_plus(500), expires=now_plus(600))

    enqueue(on_conflict="replace", now=now_plus(20))

    assert (Job.objects.get().due_at, Job.objects.get().expires_at) == (now_plus(20), now_plus(600))


@pytest.mark.parametrize("at_once", [False, True], ids=["two enqueues", "one batch"])
@pytest.mark.parametrize(
    ("new", "expires"),
    [
        ({}, 600),
        ({"expires": now_plus(900)}, 900),
        ({"run_after": now_plus(599)}, 1199),
        ({"run_after": now_plus(700)}, 1300),
    ],
)
def test_replace_keeps_an_expiry_that_lets_the_new_work_run(at_once, new, expires):
    jobs = [keyed_job(expires=now_plus(600)), keyed_job(on_conflict="replace", **new)]

    for batch in [jobs] if at_once else [[job] for job in jobs]:
        keys.enqueue(batch, using="default", now=NOW)

    assert Job.objects.get().expires_at == now_plus(expires)


def test_replace_leaves_a_waiting_job_waiting():
    job = enqueue_one()
    Job.objects.update(state=JobState.WAITING)

    assert enqueue_one(on_conflict="replace").job_id == job.job_id
    assert Job.objects.get().state == JobState.WAITING


def test_replace_clears_unroutable_since_and_cause():
    enqueue()
    claim_and_settle(Unroutable("no such handler"), started_after=None)
    assert Job.objects.get().unroutable_since is not None

    assert enqueue(on_conflict="replace", now=now_plus(99)) == [(REPLACE, 1)]

    assert (Job.objects.get().unroutable_since, Job.objects.get().cause) == (None, "")


def test_a_settled_generation_is_not_replaced():
    enqueue()
    claim_and_settle()

    assert enqueue_expecting_conflict(on_conflict="replace").admission is DUPLICATE


# Never started.


def _claimed(_):
    pass


def _released_unstarted(taken):
    settle_reports(make_report(taken, Released(), started_after=None))


def _released_started(taken):
    settle_reports(make_report(taken, Released()))


def _snoozed(taken):
    settle_reports(make_report(taken, Snoozed(5.0)))


def _failed(taken):
    settle_reports(make_report(taken, FAILED))


def _lease_expired(_):
    expire(jitter=float, using="default", now=now_plus(LEASE))


def _worker_died(_):
    expire_dead_worker(WORKER, ordered=True, jitter=float, using="default", now=now_plus(1))


@pytest.mark.parametrize(
    ("happens", "started"),
    [
        (_claimed, True),
        (_released_unstarted, False),
        (_released_started, True),
        (_snoozed, True),
        (_failed, True),
        (_lease_expired, True),
        (_worker_died, True),
    ],
)
def test_replace_and_pending_window_apply_only_if_the_job_never_started(happens, started):
    """A claim counts as a start, until it is handed back unbegun; an abandoned attempt may have begun."""
    enqueue()
    happens(claim_next())

    later = {"now": now_plus(LEASE + 1)}
    if started:
        assert enqueue_expecting_conflict(on_conflict="replace", **later).admission is BUSY
        assert enqueue(window="pending", **later) == [(NEW, 2)]
    else:
        assert enqueue(on_conflict="replace", **later) == [(REPLACE, 1)]
        assert enqueue(window="pending", **later) == [(RETURN, 1)]


def test_of_two_unfinished_generations_the_newest_is_returned():
    enqueue()
    first = claim_next()
    assert enqueue(window="pending", now=now_plus(1)) == [(NEW, 2)]
    assert enqueue(now=now_plus(2)) == [(RETURN, 2)]
    cancel([key_row().job_id], using="default", now=now_plus(3))

    # The newest is settled, and one before it is not.
    assert enqueue(now=now_plus(4)) == [(RETURN, 1)]
    assert enqueue_expecting_conflict(on_conflict="new_generation", now=now_plus(4)).job_id == first.job_id
    assert enqueue(window="pending", now=now_plus(5)) == [(NEW, 3)]


# Windows.


@pytest.mark.parametrize("on_conflict", ["return", "reject", "replace"])
def test_unfinished_window_allows_a_new_generation_once_the_job_finishes(on_conflict):
    """Until it is settled, on_conflict decides; then any enqueue begins a new generation."""
    enqueue(window="unfinished")
    taken = claim_next()
    assert enqueue(window="unfinished") == [(RETURN, 1)]
    settle_reports(make_report(taken, SUCCEEDED))

    assert enqueue(window="unfinished", on_conflict=on_conflict) == [(NEW, 2)]


@pytest.mark.parametrize("window", ["unfinished", "pending"])
def test_enqueue_cancels_an_expired_job_and_starts_a_new_generation(window):
    """No worker may have been there to cancel it: the work that is asked for now would never run."""
    enqueue(window=window, expires=60.0)
    assert enqueue(window=window, now=now_plus(59)) == [(RETURN, 1)]

    assert enqueue(window=window, expires=60.0, now=now_plus(60)) == [(NEW, 2)]

    assert generations() == [(1, JobState.CANCELLED), (2, JobState.READY)]
    assert claim_next(now=now_plus(60)).generation == 2


def test_expired_job_counts_as_cancelled_unless_it_is_replaced():
    """It has ended, whether or not a worker has said so; for ever is for ever, and what is replaced lives."""
    enqueue(expires=60.0)
    assert enqueue(on_conflict="new_generation", expires=1.0, now=now_plus(60)) == [(NEW, 2)]
    assert enqueue(on_conflict="replace", expires=5.0, now=now_plus(61)) == [(REPLACE, 2)]
    assert enqueue_one(now=now_plus(66)).settled_as is JobState.CANCELLED

    assert generations() == [(1, JobState.CANCELLED), (2, JobState.CANCELLED)]


def test_expired_job_replaced_earlier_in_the_batch_is_returned():
    """Of one batch the first replaces what has expired, and the second comes to that."""
    enqueue(expires=60.0)
    again = keyed_job(on_conflict="replace", expires=60.0)

    assert enqueue(again, keyed_job(), now=now_plus(60)) == [(REPLACE, 1), (RETURN, 1)]


def test_a_window_of_time_counts_from_the_enqueue_of_the_last_generation():
    assert enqueue(window=60.0) == [(NEW, 1)]
    assert enqueue(window=60.0, now=now_plus(59)) == [(RETURN, 1)]
    assert enqueue(window=60.0, now=now_plus(60)) == [(NEW, 2)]
    assert enqueue(window=60.0, now=now_plus(119)) == [(RETURN, 2)]
    assert generations() == [(1, JobState.READY), (2, JobState.READY)]


def test_time_window_uses_the_database_clock():
    """Nobody's own clock counts."""
    enqueue(window=3600.0, now=None)
    at = clock.read("default")
    Key.objects.update(enqueued_at=at - timedelta(seconds=3500))
    assert enqueue(window=3600.0, now=None) == [(RETURN, 1)]
    Key.objects.update(enqueued_at=at - timedelta(seconds=3600))
    assert enqueue(window=3600.0, now=None) == [(NEW, 2)]


# Names.


def test_a_key_of_another_job_name_is_taken():
    first = enqueue_one(names=("shop.charge",))

    for on_conflict in ("return", "new_generation", "reject", "replace"):
        assert enqueue_expecting_conflict(on_conflict=on_conflict) == first._replace(admission=TAKEN)
    claim_next()
    assert enqueue_expecting_conflict().admission is TAKEN


def test_key_is_shared_between_a_job_name_and_its_alias():
    """Also in a rolling deployment, where the old code comes once more."""
    enqueue(names=("shop.old",))

    assert enqueue(names=("shop.new", "shop.old")) == [(RETURN, 1)]
    assert enqueue(names=("shop.new", "shop.old"), on_conflict="replace") == [(REPLACE, 1)]
    assert Job.objects.get().name == "shop.new"


# Many.


def test_keyed_jobs_in_a_batch_are_applied_in_order():
    told = enqueue(
        keyed_job("b"),
        keyed_job("a"),
        keyed_job("b"),
        keyed_job("b", queue="other"),
        keyed_job("a", "replace"),
    )

    assert told == [(NEW, 1), (NEW, 1), (RETURN, 1), (NEW, 1), (REPLACE, 1)]
    assert Job.objects.count() == Key.objects.count() == 3


def test_batch_decides_each_key_by_the_state_of_its_own_job():
    enqueue(keyed_job("settled"), now=NOW)
    claim_and_settle()
    enqueue(keyed_job("running"))
    claim_next()
    enqueue(keyed_job("pending"))

    def again(key):
        return keyed_job(key, window="unfinished")

    told = enqueue(again("fresh"), again("settled"), again("running"), again("pending"), again("settled"))

    assert told == [(NEW, 1), (NEW, 2), (RETURN, 1), (RETURN, 1), (RETURN, 2)]


@pytest.mark.parametrize("on_conflict", ["reject", "new_generation"])
def test_one_refused_job_rolls_back_the_whole_batch(on_conflict):
    enqueue(key="there")
    before = list(Job.objects.values()), list(Key.objects.values())

    with transaction.atomic():
        with pytest.raises(result.Refused) as caught:
            enqueue(keyed_job("a"), keyed_job("there", on_conflict), keyed_job("b"), now=now_plus(5))
        assert (list(Job.objects.values()), list(Key.objects.values())) == before
        enqueue(key="c")  # the caller's transaction goes on

    assert (caught.value.number, caught.value.earlier) == (1, None)
    assert Job.objects.count() == 2


@pytest.mark.parametrize(("on_conflict", "verdict"), [("reject", DUPLICATE), ("new_generation", BUSY)])
def test_key_conflict_within_a_batch_is_refused(on_conflict, verdict):
    with pytest.raises(result.Refused) as caught:
        enqueue(keyed_job("a"), keyed_job("b", on_conflict), keyed_job("b", on_conflict))

    assert (caught.value.number, caught.value.earlier) == (2, 1)
    assert caught.value.landed.admission is verdict
    assert not Job.objects.exists()
    assert not Key.objects.exists()


def test_the_last_of_one_batch_replaces_the_first():
    told = enqueue(
        keyed_job("k", "replace", payload='{"args":[1],"kwargs":{}}', tags=(("", "one"),)),
        keyed_job("k", "replace", payload='{"args":[2],"kwargs":{}}', tags=(("", "two"),)),
    )

    assert told == [(NEW, 1), (REPLACE, 1)]
    assert Job.objects.get().payload["args"] == [2]
    assert Tag.objects.get().value == "two"


def test_batch_larger_than_batch_size_is_enqueued_and_deduplicated(monkeypatch):
    monkeypatch.setattr(key_rows, "BATCH_SIZE", 3)
    monkeypatch.setattr("django_backwave.store.enqueue.unique.generations.BATCH_SIZE", 3)
    batch = [keyed_job(f"k{number}", queue=f"queue-{number % 2}") for number in range(10)]

    assert enqueue(*batch) == [(NEW, 1)] * 10
    assert enqueue(*[job._replace(id=UUID(int=n + 1)) for n, job in enumerate(batch)]) == [(RETURN, 1)] * 10


def test_keyed_enqueue_without_a_key_raises_value_error():
    with pytest.raises(ValueError, match="has no key"):
        enqueue(keyed_job()._replace(intent=None))


# What names a key.


@pytest.mark.parametrize(
    "others",
    [("Order:A", "order:a"), ("x", "x "), ("straße", "strasse"), ("\u00e9", "e\u0301"), ("a", "ä")],
)
def test_keys_are_compared_byte_for_byte(others):
    for key in others:
        assert enqueue(key=key) == [(NEW, 1)]
    for key in others:
        assert enqueue(key=key) == [(RETURN, 1)]
        assert Job.objects.filter(key=key).count() == 1


@pytest.mark.parametrize("key", ["k" * 255, "😀" * 255, "a'b\"c;--%s{}\\", "\t\n ", "한글"])
def test_any_text_of_255_characters_is_a_key(key):
    assert enqueue(key=key) == [(NEW, 1)]
    assert enqueue(key=key) == [(RETURN, 1)]
    assert Key.objects.get().key == Job.objects.get().key == key


def test_key_id_differs_when_queue_and_key_concatenate_to_the_same_text():
    assert Key.id_of("a", "bc") != Key.id_of("ab", "c")


# What is remembered.


def test_a_pruned_job_is_remembered_by_its_key():
    """For ever: a repeat is led to it, and knows how it ended."""
    first = enqueue_one()
    claim_and_settle()
    assert prune_at(9) == 1

    again = enqueue_one(now=now_plus(DAY))

    assert again == first._replace(admission=RETURN, settled_as=JobState.SUCCEEDED)
    assert not Job.objects.exists()
    assert enqueue(on_conflict="new_generation", now=now_plus(DAY)) == [(NEW, 2)]
    assert key_row().settled_as is None


@pytest.mark.parametrize("end", [JobState.CANCELLED, JobState.DEAD_LETTERED])
def test_key_row_keeps_the_final_state_of_its_pruned_job(end):
    job_id = enqueue_one(max_attempts=1).job_id
    if end is JobState.CANCELLED:
        cancel([job_id], using="default", now=NOW)
    else:
        claim_and_settle(FAILED)
    prune_at(9)

    assert key_row().settled_as == end
    assert enqueue_expecting_conflict(on_conflict="reject").settled_as is end


def test_pruning_an_older_generation_records_no_state_on_the_key():
    enqueue()
    claim_and_settle()
    enqueue(on_conflict="new_generation", now=now_plus(5))
    assert prune_at(9) == 1

    assert generations() == [(2, JobState.READY)]
    assert key_row().settled_as is None


def test_job_protected_by_a_foreign_key_keeps_its_key_through_a_prune():
    """It may be sent back later, and then it is unfinished again."""
    job_id = enqueue_one().job_id
    cancel([job_id], using="default", now=NOW)
    Invoice.objects.create(job_id=job_id)
    assert prune_at(9) == 0
    assert key_retention.prune_keys(using="default", now=now_plus(9)) == 0

    assert requeue([job_id], using="default", now=now_plus(10)) == {job_id: RequeueResult.REQUEUED}
    assert enqueue(window="unfinished") == [(RETURN, 1)]
    assert enqueue_expecting_conflict(on_conflict="reject").settled_as is None


def test_manually_deleted_job_allows_a_new_generation():
    enqueue()
    Job.objects.all().delete()

    assert enqueue_one().settled_as is None
    assert enqueue(on_conflict="new_generation") == [(NEW, 2)]


def test_job_is_pruned_even_if_its_key_row_is_missing():
    enqueue()
    claim_and_settle()
    Key.objects.all().delete()

    assert prune_at(9) == 1


# What is forgotten.


@pytest.mark.parametrize(
    ("window", "at", "forgotten"),
    [
        ("forever", DAY * 10_000, 0),
        ("unfinished", 9, 1),
        ("pending", 9, 1),
        (100.0, 99, 0),
        (100.0, 100, 1),
    ],
)
def test_key_is_pruned_according_to_its_window(window, at, forgotten):
    enqueue(window=window)
    claim_and_settle()
    prune_at(9)

    assert key_retention.count_prunable_keys(using="default", now=now_plus(at)) == forgotten
    assert key_retention.prune_keys(using="default", now=now_plus(at)) == forgotten
    assert Key.objects.count() == 1 - forgotten
    if forgotten:
        assert enqueue(window=window, now=now_plus(at)) == [(NEW, 1)]


def test_key_is_not_pruned_while_any_of_its_jobs_exists():
    """Of no generation: a number would come twice."""
    job_id = enqueue_one(window="unfinished").job_id
    claim_and_settle()
    enqueue(window="unfinished", now=now_plus(1))
    claim_and_settle(now=now_plus(1))
    Job.objects.filter(pk=job_id).update(state=JobState.DEAD_LETTERED)
    assert prune_at(9, keep_dead=None) == 1
    assert key_row().settled_as == JobState.SUCCEEDED

    assert key_retention.prune_keys(using="default", now=now_plus(99)) == 0
    assert key_retention.prune_idle_keys(1.0, using="default", now=now_plus(99)) == 0
    assert prune_at(99) == 1
    assert key_retention.prune_keys(using="default", now=now_plus(99)) == 1


def test_key_keeps_the_longest_window_it_was_used_with():
    enqueue(window="unfinished")
    enqueue(window=50.0, now=now_plus(1))
    assert key_row().forget_at == now_plus(50)
    enqueue(window=20.0, now=now_plus(2))
    assert key_row().forget_at == now_plus(50)
    enqueue(now=now_plus(3))
    assert key_row().forget_at is None
    enqueue(window=20.0, now=now_plus(4), key="k")
    assert key_row().forget_at is None


def test_prune_idle_keys_spares_recently_used_keys_and_open_time_windows():
    enqueue(keyed_job("a"), keyed_job("b"), keyed_job("c", window=DAY * 30))
    for _ in "abc":
        claim_and_settle()
    prune_at(9)
    enqueue(key="b", now=now_plus(DAY))

    idle = {"idle_for": DAY, "using": "default"}
    assert key_retention.prune_idle_keys(**idle, now=now_plus(DAY - 1)) == 0
    assert key_retention.count_prunable_keys(**idle, now=now_plus(DAY)) == 1
    assert key_retention.prune_idle_keys(**idle, now=now_plus(DAY)) == 1
    assert sorted(Key.objects.values_list("key", flat=True)) == ["b", "c"]
    # A window of its own is kept, and ends like any other.
    assert key_retention.prune_idle_keys(**idle, now=now_plus(DAY * 30)) == 2


def test_key_pruning_respects_its_limit(monkeypatch):
    monkeypatch.setattr(retention, "BATCH_SIZE", 2)
    enqueue(*(keyed_job(f"k{number}", window="unfinished") for number in range(5)))
    for _ in range(5):
        claim_and_settle()
    prune_at(9)

    assert key_retention.prune_keys(limit=3, using="default", now=now_plus(9)) == 3
    assert key_retention.prune_idle_keys(1.0, using="default", now=now_plus(9)) == 2


def test_worker_prunes_keys_in_batches(monkeypatch):
    """With the jobs, slice by slice; a full slice is followed by the next at once."""
    monkeypatch.setattr(key_retention, "prune_keys", partial(key_retention.prune_keys, limit=2))
    monkeypatch.setattr(retention, "BATCH_SIZE", 2)
    enqueue(*(keyed_job(f"k{number}", window="unfinished") for number in range(3)))
    for _ in range(3):
        claim_and_settle()
    worker = make_maintenance(keep_done=1.0, keep_dead=1.0, keep_received=None)

    assert [worker.run_batch(PRUNE) for _ in range(3)] == [True, False, False]
    assert not Key.objects.exists()


def test_existing_jobs_are_returned_for_more_keys_than_batch_size(monkeypatch):
    """No statement grows with the batch."""
    monkeypatch.setattr(key_rows, "BATCH_SIZE", 2)
    jobs = [keyed_job(f"k{number}") for number in range(5)]
    enqueue(*jobs)

    again = [job._replace(id=UUID(int=n + 1)) for n, job in enumerate(jobs)]
    assert enqueue(*again) == [(RETURN, 1)] * 5


# Operators.


def test_requeue_is_refused_while_another_generation_is_unfinished():
    first = enqueue_one().job_id
    cancel([first], using="default", now=NOW)
    second = enqueue_one(on_conflict="new_generation").job_id
    assert requeue([first], using="default", now=now_plus(1)) == {first: RequeueResult.KEY_BUSY}
    assert job_row(Job(pk=first)).state == JobState.CANCELLED

    cancel([second], using="default", now=now_plus(2))
    # Of both the newest.
    assert requeue([first, second], using="default", now=now_plus(3)) == {
        first: RequeueResult.KEY_BUSY,
        second: RequeueResult.REQUEUED,
    }
    # The other way round as well: an older one that is unfinished holds the key.
    cancel([second], using="default", now=now_plus(4))
    assert requeue([first], using="default", now=now_plus(5)) == {first: RequeueResult.REQUEUED}
    assert requeue([second], using="default", now=now_plus(6)) == {second: RequeueResult.KEY_BUSY}
    assert key_row().used_at == now_plus(6)


def test_succeeded_newer_generation_does_not_block_a_requeue():
    first = enqueue_one().job_id
    cancel([first], using="default", now=NOW)
    second = enqueue_one(on_conflict="new_generation").job_id
    claim_and_settle()

    assert requeue([first, second], using="default", now=NOW) == {
        first: RequeueResult.REQUEUED,
        second: RequeueResult.NOT_REQUEUEABLE,
    }


def test_only_the_newest_generation_is_requeued_if_it_fails_during_the_requeue(monkeypatch):
    """Whoever reads that it runs must not take it for one that will not be sent back."""
    first = enqueue_one().job_id
    cancel([first], using="default", now=NOW)
    second = enqueue_one(on_conflict="new_generation", max_attempts=1).job_id
    taken, lock = claim_next(), key_locks.insert_or_lock

    def lock_late(rows, using):
        lock(rows, using)
        settle_reports(make_report(taken, FAILED), now=NOW)

    monkeypatch.setattr(key_locks, "insert_or_lock", lock_late)
    told = requeue([first, second], using="default", now=NOW)

    assert told == {first: RequeueResult.KEY_BUSY, second: RequeueResult.REQUEUED}
    assert generations() == [(1, JobState.CANCELLED), (2, JobState.READY)]


def test_requeue_recreates_a_deleted_key_row():
    job_id = enqueue_one().job_id
    cancel([job_id], using="default", now=NOW)
    Key.objects.all().delete()

    assert requeue([job_id], using="default", now=now_plus(1)) == {job_id: RequeueResult.REQUEUED}
    assert (key_row().job_id, key_row().generation) == (job_id, 1)
    assert enqueue() == [(RETURN, 1)]


def test_queue_of_a_keyed_job_cannot_be_changed():
    """The key names work of that queue."""
    job_id = enqueue_one().job_id

    assert change([job_id], queue="other", using="default", now=NOW) == {job_id: ChangeResult.KEYED}
    assert change([job_id], queue="other", priority=5, using="default", now=NOW) == {
        job_id: ChangeResult.KEYED
    }
    assert (Job.objects.get().queue, Job.objects.get().priority) == ("default", 0)
    assert change([job_id], priority=5, using="default", now=NOW) == {job_id: ChangeResult.CHANGED}
    assert change([job_id], queue="default", using="default", now=NOW) == {job_id: ChangeResult.CHANGED}


# The caller's transaction.


def test_a_rollback_forgets_the_key():
    """G1."""
    with transaction.atomic():
        enqueue()
        transaction.set_rollback(True)

    assert not Key.objects.exists()
    assert enqueue() == [(NEW, 1)]


@pytest.mark.django_db(databases=["default", "other"], transaction=True)
def test_transaction_on_another_database_is_refused_before_any_query(django_assert_num_queries):
    with transaction.atomic(using="other"):
        with django_assert_num_queries(0), pytest.raises(ForeignTransaction):
            enqueue()
        with transaction.atomic():
            assert enqueue() == [(NEW, 1)]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("prepared", "options", "most"),
    [
        ([], {}, 5),  # the clock, the key, its row, the job; on PostgreSQL a notification
        (
            [keyed_job()],
            {},
            7,
        ),  # the clock, the key, its row, its jobs; a savepoint around the lock of the job
        ([keyed_job()], {"on_conflict": "replace"}, 11),  # as before; the job, its tags, a notification
        (
            [keyed_job()],
            {"window": 60.0},
            7,
        ),  # the clock, the key, its row, its jobs; row and job, a notification
    ],
    ids=["new", "return", "replace", "next"],
)
def test_an_enqueue_costs_a_few_statements(prepared, options, most, count_statements):
    """However many generations there are, and however full the table is."""
    if prepared:
        enqueue(*prepared)
    assert count_statements(lambda: enqueue(**options, now=None)) <= most


@pytest.mark.django_db(transaction=True)
def test_query_count_does_not_grow_with_the_number_of_keys(count_statements):
    few, many = ([keyed_job(f"{size}-{n}") for n in range(size)] for size in (3, 100))

    assert count_statements(lambda: enqueue(*many)) == count_statements(lambda: enqueue(*few))
    again = [job._replace(id=UUID(int=n + 1)) for n, job in enumerate(many)]
    assert count_statements(lambda: enqueue(*again)) <= 8


@pytest.fixture
def count_statements():
    """Return a function that says how many statements a call sends, beside BEGIN and COMMIT."""

    def count(call):
        sent = []

        def record(execute, sql, params, many, context):
            sent.append(sql)
            return execute(sql, params, many, context)

        connection.ensure_connection()
        with connection.execute_wrapper(record):
            call()
        return len(sent)

    return count


def test_claimed_job_has_its_key_and_generation():
    enqueue()
    [taken] = claim("default", 1, worker=WORKER, lease=LEASE, using="default", now=NOW)

    assert (taken.logical_key, taken.generation) == ("k", 1)


def test_enqueue_loads_only_the_latest_of_many_finished_generations():
    """An enqueue looks at what is unfinished, and at the last."""
    for number in range(1, 31):
        enqueue(on_conflict="new_generation", now=now_plus(number))
        claim_and_settle(now=now_plus(number))
    rows = []

    def count(instance, **_):
        rows.append(instance.generation)

    post_init.connect(count, sender=Job)
    try:
        assert enqueue(now=now_plus(99)) == [(RETURN, 30)]
    finally:
        post_init.disconnect(count, sender=Job)
    assert rows == [30]


@pytest.mark.parametrize("keys_at_once", [["a"], ["a", "b"]])
def test_a_queue_that_is_an_enum_member_finds_its_generations(keys_at_once):
    def batch():
        return [keyed_job(key, queue=Size.LARGE, on_conflict="replace") for key in keys_at_once]

    enqueue(*batch())

    assert enqueue(*batch()) == [(REPLACE, 1)] * len(keys_at_once)
