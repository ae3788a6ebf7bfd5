"""An enqueue with a key never loses its work in silence: keys of failed jobs, and keys of other rows."""

import json
from datetime import timedelta
from uuid import UUID

import pytest
from django.contrib.auth.models import User
from django.db import transaction

from django_backwave import GiveUp, PreparedEnqueue, enqueue_many, job, operations, why
from django_backwave.core.actions import RequeueResult
from django_backwave.core.outcome import DONE_CAUSE
from django_backwave.core.states import JobState
from django_backwave.exceptions import InvalidJob, LikelyMistake
from django_backwave.models import Job, Key
from django_backwave.store.database import clock
from django_backwave.store.maintenance import key_retention, retention
from django_backwave.testing import run_jobs
from tests.app.models import Account, Entry, GiftVoucher, Voucher

pytestmark = pytest.mark.django_db(databases="__all__")


@job(key="sync:{shop_id}")
def sync(shop_id, fails=False):
    if fails:
        raise GiveUp


@job(key="bill:{payer}")
def bill(payer):
    return str(getattr(payer, "_meta", "pk"))


@job(key="{a}:{b}")
def pair(a, b, note=""): ...


@job(key="declined", discard_on=KeyError)
def declined():
    raise KeyError


@job(key="order", takes_context=True, steps=["charge"])
def with_steps(context): ...


again = sync.using(unique_for="unless_failed")


def prune_all_jobs():
    later = clock.read("default") + timedelta(days=40)
    retention.prune(keep_done=1, keep_dead=1, using="default", now=later)
    key_retention.prune_keys(using="default", now=later)
    assert not Job.objects.exists()


@pytest.fixture
def rows_with_same_pk():
    return Entry.objects.create(pk=1, key="person"), Account.objects.create(pk=1, cents=0)


class TestAFailedJob:
    def test_duplicate_of_a_dead_lettered_job_warns_even_after_pruning(self, caplog):
        dead = sync.enqueue(1, fails=True)
        run_jobs()

        with pytest.warns(LikelyMistake, match=f"{dead.id}, which is dead-lettered.*requeue.*unless_failed"):
            assert sync.enqueue(1).id == dead.id
        prune_all_jobs()
        with pytest.warns(LikelyMistake, match="new_generation") as caught:
            sync.prepare(1).enqueue()

        assert caught[0].filename == __file__
        assert (
            sum("kind=failed_key name=tests.client.test_duplicate_warning.sync" in m for m in caplog.messages)
            == 1
        )

    def test_enqueue_many_warns_about_a_duplicate_of_a_dead_lettered_job(self):
        sync.enqueue(2, fails=True)
        run_jobs()

        with pytest.warns(LikelyMistake, match="which is dead-lettered"):
            enqueue_many(sync, [((shop_id,), {}) for shop_id in (1, 2, 3)])

    @pytest.mark.parametrize("pruned", [False, True])
    def test_duplicate_of_a_discarded_or_cancelled_job_does_not_warn(self, pruned):
        dead, _ = sync.enqueue(1, fails=True), declined.enqueue()
        sync.enqueue(2).cancel()
        run_jobs()
        dead.discard()
        if pruned:
            prune_all_jobs()

        assert [each.created for each in (sync.enqueue(1), sync.enqueue(2), declined.enqueue())] == [
            False
        ] * 3

    def test_duplicate_of_a_succeeded_job_does_not_warn(self):
        first = sync.enqueue(1)
        run_jobs()

        assert sync.enqueue(1).id == first.id


class TestUnlessFailed:
    @pytest.mark.parametrize("pruned", [False, True])
    def test_a_failure_frees_the_key_and_a_success_keeps_it(self, pruned):
        again.enqueue(1, fails=True)
        assert not again.enqueue(1).created
        for expected in (True, False):
            run_jobs()
            if pruned:
                prune_all_jobs()
            found = again.enqueue(1)

            assert (found.created, found.generation) == (expected, 2)

    def test_cancelling_the_job_frees_its_key(self):
        again.enqueue(1).cancel()

        assert again.enqueue(1).created

    @pytest.mark.parametrize("pruned", [False, True])
    def test_job_discarded_as_done_keeps_its_key(self, pruned):
        again.enqueue(1).cancel()
        Job.objects.update(cause=f"{DONE_CAUSE}GiveUp")
        if pruned:
            prune_all_jobs()

        assert not again.enqueue(1).created

    def test_manually_deleted_job_keeps_its_key(self):
        again.enqueue(1)
        Job.objects.all().delete()

        assert not again.enqueue(1).created

    def test_the_failed_job_is_not_requeued_after_its_successor(self):
        dead = again.enqueue(1, fails=True)
        run_jobs()
        again.enqueue(1)
        run_jobs()

        assert operations.requeue([dead.id]) == {UUID(dead.id): RequeueResult.SUPERSEDED}
        operations.requeue_matching(state=JobState.DEAD_LETTERED)
        assert run_jobs() == []

    def test_children_of_a_superseded_job_are_explained_and_run_after_discard_as_done(self):
        dead = again.enqueue(1, fails=True)
        child = pair.using(after=dead).enqueue("a", "b")
        run_jobs()

        again.enqueue(1)
        assert f"discard the job {dead.id} as done" in why(child).reasons[0].remedy
        run_jobs()
        assert "discard this one as done" in why(dead).reasons[-1].remedy
        dead.discard(done=True)

        assert child.id in [run.result.id for run in run_jobs()]

    def test_newest_job_of_a_key_can_be_requeued(self):
        again.enqueue(1).cancel()
        newest = again.enqueue(1)
        newest.cancel()

        assert newest.requeue() is RequeueResult.REQUEUED

    def test_unless_failed_is_refused_for_a_job_with_steps(self):
        with pytest.raises(InvalidJob, match="repeat the finished steps"):
            with_steps.using(unique_for="unless_failed").enqueue()


class TestEqualPrimaryKeys:
    def test_each_model_gets_one_job_and_the_first_keeps_the_plain_key(self, rows_with_same_pk):
        first, second, *repeats = map(bill.enqueue, rows_with_same_pk * 2)

        assert [first.key, second.key] == ["bill:1", "bill:1|app.Account"]
        assert [each.id for each in repeats] == [first.id, second.id]
        assert [run.result.output for run in run_jobs()] == ["app.entry", "app.account"]
        prune_all_jobs()
        assert [bill.enqueue(each).id for each in rows_with_same_pk] == [first.id, second.id]

    def test_enqueue_many_creates_one_job_per_model(self, rows_with_same_pk):
        found = enqueue_many(bill, [((each,), {}) for each in rows_with_same_pk * 2])

        assert [each.created for each in found] == [True, True, False, False]
        assert Job.objects.count() == 2

    def test_second_models_job_is_still_deduplicated_after_the_first_is_pruned(self, rows_with_same_pk):
        one_at_a_time = bill.using(unique_for="unfinished")
        person, company = map(one_at_a_time.enqueue, rows_with_same_pk)
        person.cancel()
        later = clock.read("default") + timedelta(days=40)
        retention.prune(keep_done=1, keep_dead=1, using="default", now=later)
        key_retention.prune_keys(using="default", now=later)

        assert one_at_a_time.enqueue(rows_with_same_pk[1]).id == company.id

    def test_instance_shares_its_key_with_its_primary_key_and_its_parent_model(self, rows_with_same_pk):
        gift = GiftVoucher.objects.create()

        assert bill.enqueue(rows_with_same_pk[0]).id == bill.enqueue(1).id
        assert bill.enqueue(gift).id == bill.enqueue(Voucher.objects.get()).id

    def test_a_renamed_model_keeps_its_keys(self, rows_with_same_pk):
        first = bill.enqueue(rows_with_same_pk[0])
        Key.objects.update(owner="app.Former")

        assert bill.enqueue(rows_with_same_pk[0]).id == first.id

    def test_legacy_key_without_an_owner_is_not_taken_over_by_another_model(self, rows_with_same_pk):
        first = bill.enqueue(rows_with_same_pk[0])
        Key.objects.update(owner=None)

        bill.enqueue(rows_with_same_pk[1])
        assert bill.enqueue(rows_with_same_pk[0]).id == first.id

    def test_a_long_key_stays_within_the_limit(self):
        person, user = Entry.objects.create(pk=1, key="a"), User.objects.create(pk=1)

        found = [pair.enqueue(each, "x" * 250) for each in (person, user, user)]

        assert [(each.created, len(each.key)) for each in found] == [(True, 252), (True, 255), (False, 255)]

    def test_serialized_prepared_enqueue_tells_models_apart_and_keeps_the_old_format(self, rows_with_same_pk):
        texts = [bill.prepare(each).dumps() for each in rows_with_same_pk]

        assert [PreparedEnqueue.loads(text).enqueue().created for text in texts] == [True, True]
        assert len(json.loads(texts[0])["job"]["intent"]) == 4

    @pytest.mark.django_db(databases="__all__", transaction=True)
    def test_outbox_creates_one_job_per_model(self, rows_with_same_pk, settings):
        settings.BACKWAVE = {"DATABASE": "other"}
        with transaction.atomic():
            for each in rows_with_same_pk:
                bill.using(outbox="default").enqueue(each)
        run_jobs(database="default")

        assert [run.result.output for run in run_jobs()] == ["app.entry", "app.account"]


def test_explicitly_cancelled_child_stays_cancelled_when_its_parent_is_requeued():
    dead = sync.enqueue(1, fails=True)
    child = pair.using(after=dead, if_failed="cancel").enqueue("a", "b")
    run_jobs()

    child.cancel()
    dead.requeue()

    assert Job.objects.get(pk=child.id).job_state is JobState.CANCELLED
