"""A row's database tells keys apart only if it is a shard, and stored longer keys stay in force."""

from datetime import timedelta

import pytest
from django.db import connections

from django_backwave import enqueue_many, job, send_event
from django_backwave.exceptions import DuplicateKey
from django_backwave.models import Event, Job, Key
from django_backwave.testing import run_jobs
from tests.app.models import Account, Entry

pytestmark = pytest.mark.django_db(databases="__all__")


@job(key="bill:{order}", takes_context=True, steps=["paid"])
def bill(context, order): ...


at_home = bill.using(database="default")


@pytest.fixture
def order():
    return Entry.objects.create(pk=1, key="order")


@pytest.fixture
def order_in_other_database():
    """The row with the same primary key in the database "other"."""
    return Entry.objects.using("other").create(pk=1, key="order")


@pytest.fixture
def replica(monkeypatch):
    monkeypatch.setitem(connections["other"].settings_dict["TEST"], "MIRROR", "default")


@pytest.fixture
def company():
    return Account.objects.create(pk=1, cents=0)


def enqueue_as_0_4_0(task, row, key):
    """Enqueue under the longer key that a row may have whose database differs from the first job's."""
    Key.objects.filter(key="bill:1").update(forget_at=None)
    return task.using(key=key).enqueue(row)


def send_event_and_get_job_id(row):
    assert send_event(bill, "paid", for_call={"order": row})
    found = str(Event.objects.get().job_id)
    Event.objects.all().delete()
    return found


@pytest.mark.parametrize("step", [1, -1], ids=["the view first", "the sweep first"])
def test_instance_from_an_undeclared_replica_is_refused_with_the_job(order, order_in_other_database, step):
    first, second = (order, order_in_other_database)[::step]
    billed = bill.enqueue(first)

    with pytest.raises(DuplicateKey, match="MIRROR") as refusal:
        bill.enqueue(second)

    assert refusal.value.result.id == send_event_and_get_job_id(second) == billed.id
    assert Job.objects.count() == 1


@pytest.mark.parametrize("step", [1, -1], ids=["the view first", "the sweep first"])
def test_instances_from_replica_and_primary_share_one_job(order, order_in_other_database, replica, step):
    first, second = (order, order_in_other_database)[::step]

    billed = bill.enqueue(first)

    assert bill.enqueue(second).id == send_event_and_get_job_id(second) == billed.id
    assert Job.objects.count() == 1


def test_replica_and_primary_share_a_key_when_another_model_has_the_plain_key(
    order, order_in_other_database, company, replica
):
    found = enqueue_many(bill, [((each,), {}) for each in (company, order_in_other_database, order)])

    assert [each.key for each in found] == ["bill:1", "bill:1|app.Entry", "bill:1|app.Entry"]
    assert send_event_and_get_job_id(order_in_other_database) == found[1].id


def test_same_primary_key_on_another_shard_gets_its_own_key(order, order_in_other_database, settings):
    settings.BACKWAVE = {"SHARDS": ["other"]}

    assert [at_home.enqueue(each).key for each in (order, order_in_other_database)] == [
        "bill:1",
        "bill:1|app.Entry@other",
    ]


def test_instance_from_a_shards_replica_shares_the_job_of_the_shards_instance(
    order, order_in_other_database, settings, monkeypatch
):
    settings.BACKWAVE = {"SHARDS": ["other"]}
    billed = [at_home.enqueue(each).id for each in (order, order_in_other_database)]
    given = connections.settings["other"]
    with monkeypatch.context() as patch:
        patch.setitem(
            connections.settings, "standby", given | {"NAME": "standby", "TEST": {"MIRROR": "other"}}
        )
        order_in_other_database._state.db = "standby"

        assert at_home.enqueue(order_in_other_database).id == billed[1]
        del connections["standby"]


class TestKeysOfTheReleaseBefore:
    def test_legacy_replica_key_deduplicates_replica_and_primary_instances(
        self, order, order_in_other_database, company, replica
    ):
        bill.enqueue(company)
        billed = enqueue_as_0_4_0(bill, order_in_other_database, "bill:1|app.Entry@other")

        assert [bill.enqueue(each).id for each in (order_in_other_database, order)] == [billed.id] * 2
        assert [send_event_and_get_job_id(each) for each in (order_in_other_database, order)] == [
            billed.id
        ] * 2

    @pytest.mark.parametrize("step", [1, -1], ids=["the long key is the copy's", "it is the order's"])
    def test_each_of_two_databases_keeps_its_job(self, order, order_in_other_database, step):
        rows, key = (order, order_in_other_database)[::step], "bill:1|app.Entry" + "@other" * (step == 1)
        billed = [bill.enqueue(rows[0]).id, enqueue_as_0_4_0(bill, rows[1], key).id]

        assert [send_event_and_get_job_id(each) for each in rows] == billed
        run_jobs()
        assert [bill.enqueue(each).id for each in rows] == billed

    def test_replica_instance_matches_the_legacy_key_of_its_primary(
        self, order, order_in_other_database, monkeypatch
    ):
        bill.enqueue(order_in_other_database)
        billed = enqueue_as_0_4_0(bill, order, "bill:1|app.Entry")
        given = connections.settings["default"] | {"NAME": "standby", "TEST": {"MIRROR": "default"}}
        with monkeypatch.context() as patch:
            patch.setitem(connections.settings, "standby", given)
            order._state.db = "standby"

            assert bill.enqueue(order).id == send_event_and_get_job_id(order) == billed.id
            del connections["standby"]

    def test_legacy_key_applies_until_its_job_finishes_and_then_the_key_is_shared(
        self, order, order_in_other_database, replica
    ):
        one_at_a_time = bill.using(unique_for="unfinished")
        one_at_a_time.enqueue(order).cancel()
        waiting = enqueue_as_0_4_0(one_at_a_time, order_in_other_database, "bill:1|app.Entry@other")

        assert one_at_a_time.enqueue(order_in_other_database).id == waiting.id
        run_jobs()
        assert (
            one_at_a_time.enqueue(order_in_other_database).id
            == one_at_a_time.enqueue(order).id
            == send_event_and_get_job_id(order_in_other_database)
        )

    def test_legacy_key_applies_until_its_unique_for_window_ends(
        self, order, order_in_other_database, replica, clock
    ):
        hourly = bill.using(unique_for=3600)
        hourly.enqueue(order)
        clock.advance(timedelta(minutes=50))
        billed = enqueue_as_0_4_0(hourly, order_in_other_database, "bill:1|app.Entry@other")
        run_jobs()

        clock.advance(timedelta(minutes=50))
        assert hourly.enqueue(order_in_other_database).id == billed.id
        clock.advance(timedelta(minutes=50))
        assert hourly.enqueue(order_in_other_database).key == "bill:1"
