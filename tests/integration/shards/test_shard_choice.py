"""An instance chooses its job's shard, and a job that has none, or a parent in another, is noticed."""

import asyncio
import pickle
from dataclasses import dataclass
from datetime import timedelta

import pytest
from django.contrib.auth.models import User
from django.db import OperationalError, connections, transaction
from django.tasks import task
from django.tasks.signals import task_enqueued

from django_backwave import current_shard, enqueue_many, job, on_shard, schedules, send_event, why
from django_backwave.core.latches import Parent
from django_backwave.exceptions import (
    DuplicateKey,
    EnqueueOutcomeUnknown,
    InvalidJob,
    InvalidSchedule,
    InvalidShard,
    LikelyMistake,
)
from django_backwave.models import Schedule
from django_backwave.shards import serving_shard
from django_backwave.testing import enqueued_jobs, run_jobs, run_schedules
from tests.app.models import Entry
from tests.integration.shards.jobs import Router, report_shard, tick
from tests.integration.shards.support import ALIASES, SHARDED, databases_with_job, entry_keys

pytestmark = [*SHARDED]


@dataclass
class Basket:
    orders: list[Entry]


@job
def mark_as_paid(order):
    Entry.objects.filter(pk=order.pk).update(key="paid")


@job(types=[Basket])
def accept_arguments(*things): ...


@task
def installed_apps_task(): ...


@job(key="order:{order.pk}", on_conflict="reject")
def keyed_by_order(order): ...


@job(takes_context=True, steps=["approved"])
def wait_for_approval(context):
    return context.receive("approved", timeout=3600)


def create_order_in(alias, pk=1):
    return Entry.objects.using(alias).create(pk=pk, key=f"open:{pk}")


def test_job_runs_in_the_shard_of_its_model_instance_argument():
    create_order_in("default")

    mark_as_paid.enqueue(create_order_in("eu"))
    run_jobs()

    assert (entry_keys("default"), entry_keys("eu")) == (["open:1"], ["paid"])


def test_instance_argument_selects_the_shard_for_every_enqueue_method():
    order, user = create_order_in("eu"), User.objects.create(username="ada")
    found = [
        accept_arguments.enqueue(user, {"nested": [order]}),
        accept_arguments.enqueue(Basket([order])),
        accept_arguments.prepare(order).enqueue(),
        asyncio.run(accept_arguments.aenqueue(order)),
        *enqueue_many(accept_arguments, [((order,), {})]),
    ]
    with serving_shard("us"):
        found.append(accept_arguments.enqueue(order))
    with transaction.atomic(using="us"):
        transaction.on_commit(lambda: found.append(accept_arguments.enqueue(order)), using="us")
    with transaction.atomic(using="us"), transaction.atomic(using="eu"):
        found.append(accept_arguments.enqueue(order))
    with transaction.atomic():
        found.append(accept_arguments.using(outbox="default").enqueue(order))
    schedules.put("stored", accept_arguments, "@daily", args=[order])
    run_jobs()

    assert [each.database for each in found] == ["eu"] * 9
    assert all("eu" in databases_with_job(each) for each in found)
    assert [alias for alias in ("default", *ALIASES) if Schedule.objects.using(alias).exists()] == ["eu"]


def test_instance_shard_overrides_the_router_unless_its_model_is_shared(settings):
    class ByRequest:
        def db_for_write(self, model, **hints):
            return "default" if model is User else current_shard() or "us"

    order, user = create_order_in("eu"), User.objects.create(username="ada")
    settings.DATABASE_ROUTERS = [ByRequest()]

    assert [accept_arguments.enqueue(each).database for each in (order, user)] == ["eu", "us"]


@pytest.mark.parametrize("declared", [True, False])
def test_an_instance_from_a_replica_chooses_its_primary(declared, settings, monkeypatch):
    class Replicated(Router):
        def db_for_read(self, model, **hints):
            return "other" if current_shard() == "eu" and not declared else current_shard()

    order = create_order_in("eu")
    order._state.db, settings.DATABASE_ROUTERS = "other", [Replicated()]
    monkeypatch.setitem(connections["other"].settings_dict["TEST"], "MIRROR", "eu" if declared else None)

    assert accept_arguments.enqueue(order).database == "eu"


def test_enqueue_many_routes_each_call_to_its_shard_and_writes_all_or_none():
    orders = [create_order_in("us", 1), create_order_in("eu", 2), create_order_in("us", 3)]

    results = enqueue_many(keyed_by_order, [((each,), {}) for each in orders])
    with pytest.raises(DuplicateKey):
        enqueue_many(keyed_by_order, [((create_order_in("eu", 4),), {}), ((orders[0],), {})])

    assert [(databases_with_job(each), each.key) for each in results] == [
        (["us"], "order:1"),
        (["eu"], "order:2"),
        (["us"], "order:3"),
    ]
    assert len(enqueued_jobs()) == 3


@pytest.mark.only_on("postgres")
def test_receivers_of_an_enqueue_across_shards_keep_the_projects_isolation_level():
    calls, levels = [((create_order_in(alias),), {}) for alias in ("eu", "us")], []

    def note_level(**_):
        with connections[current_shard()].cursor() as cursor:
            cursor.execute("SHOW transaction_isolation")
            levels.append(cursor.fetchone()[0])

    for alias in ("eu", "us"):
        with connections[alias].cursor() as cursor:
            cursor.execute("SET default_transaction_isolation = serializable")
    task_enqueued.connect(note_level)
    try:
        enqueue_many(accept_arguments, calls)
    finally:
        task_enqueued.disconnect(note_level)
        connections.close_all()

    assert levels == ["serializable"] * 2


def test_partial_commit_across_shards_raises_outcome_unknown_and_can_be_retried(monkeypatch):
    def fail():
        raise OperationalError("lost")

    calls = [((create_order_in(alias),), {}) for alias in ("eu", "us")]
    with monkeypatch.context() as patch, pytest.raises(EnqueueOutcomeUnknown) as caught:
        patch.setattr(connections["eu"], "commit", fail)
        enqueue_many(accept_arguments, calls)
    assert [each.database for each in enqueued_jobs()] == ["us"]

    for each in caught.value.prepared:
        each.enqueue()
    assert sorted(each.database for each in enqueued_jobs()) == ["eu", "us"]


def test_a_job_that_cannot_go_to_its_instances_shard_is_refused():
    order, other = create_order_in("eu"), create_order_in("us")
    parent = report_shard.using(database="default").enqueue()

    def in_a_transaction():
        with transaction.atomic():
            return accept_arguments.enqueue(order)

    calls = (
        in_a_transaction,
        lambda: accept_arguments.enqueue(order, other),
        accept_arguments.using(after=parent).enqueue,
    )
    for call in (*calls[:2], lambda: calls[2](order)):
        with pytest.raises(InvalidShard, match="from the shard 'eu', but goes to 'default'"):
            call()
    assert len(enqueued_jobs()) == 1
    assert accept_arguments.using(database="default").enqueue(order, other).database == "default"


def test_a_task_without_a_shard_is_warned_of_or_refused_by_the_setting(settings):
    settings.TASKS = {"default": {"BACKEND": "django_backwave.backend.BackWaveBackend"}}
    with pytest.warns(LikelyMistake, match="Nothing has chosen a shard"):
        assert installed_apps_task.enqueue().database == "default"

    settings.BACKWAVE = {"SHARDS": ALIASES, "REQUIRE_SHARD": True}
    with pytest.raises(InvalidShard, match=r"REQUIRE_SHARD.*Nothing has chosen"):
        installed_apps_task.enqueue()


def test_a_stored_schedule_with_another_shards_row_still_runs(clock, monkeypatch):
    order = create_order_in("eu")
    with on_shard("default"):
        with pytest.raises(InvalidSchedule, match="from the shard 'eu'"):
            schedules.put("bill", accept_arguments, timedelta(hours=1), args=[order])
        with monkeypatch.context() as patch:
            patch.setattr(schedules, "check_shard", lambda *_: None)
            schedules.put("bill", accept_arguments, timedelta(hours=1), args=[order])
        run_schedules("bill", until=timedelta(hours=1))

    runs = run_jobs()

    assert [(run.result.database, run.outcome) for run in runs] == [("default", "succeeded")]


def test_a_job_without_a_shard_is_refused_if_the_usual_database_has_tenants(settings):
    class NoTenants(Router):
        def allow_migrate(self, db, app_label, **hints):
            return db != "default" or app_label != "app"

    for call in (tick.enqueue, tick.prepare, lambda at: enqueue_many(tick, [((at,), {})])):
        with pytest.raises(InvalidShard, match=f"Nothing has chosen a shard for {tick.job_name}"):
            call(7)
    assert enqueued_jobs() == []
    for block in (on_shard("default"), serving_shard("default")):
        with block:
            tick.enqueue(7)
    accept_arguments.enqueue(create_order_in("default"))
    with pytest.raises(InvalidShard, match="Nothing has chosen"), transaction.atomic():
        tick.enqueue(7)

    settings.DATABASE_ROUTERS = [NoTenants()]
    tick.enqueue(7)
    settings.BACKWAVE = {"SHARDS": ALIASES, "REQUIRE_SHARD": True}
    for call in (tick.enqueue, tick.prepare, lambda at: enqueue_many(tick, [((at,), {})])):
        with pytest.raises(InvalidShard, match="Nothing has chosen"):
            call(7)
    assert tick.using(database="default").enqueue(7).database == "default"


@pytest.mark.parametrize("outbox", [None, "eu", "asia"])
def test_a_parent_in_another_shard_is_refused_at_the_enqueue(outbox):
    parent, many = (
        report_shard.using(database="eu").enqueue(),
        enqueue_many(report_shard.using(database="eu"), [((), {})]),
    )
    coming = report_shard.using(outbox="asia", database="eu").enqueue()
    child = report_shard.using(outbox=outbox, database="us")

    for after in (parent, parent.handle, parent.id, many, coming, coming.id):
        with pytest.raises(InvalidJob, match=r"goes to 'us'.* another shard, 'eu'.*database='eu'"):
            child.using(after=after).enqueue()
    with pytest.raises(InvalidJob, match="another shard, 'eu'"):
        report_shard.using(database="us", after=parent).prepare()

    assert len(enqueued_jobs()) == 3
    assert (
        report_shard.using(outbox="asia", database="eu", after=[parent.id, coming.id]).enqueue().database
        == "eu"
    )


@pytest.mark.parametrize("given", ["result", "handle", "id"])
def test_job_without_a_shard_goes_to_its_parents_shard(settings, given):
    parent = accept_arguments.enqueue(create_order_in("eu"))
    child = report_shard.using(after=getattr(parent, given, parent))

    def in_a_handler():
        with serving_shard("default"):
            return child.enqueue()

    settings.BACKWAVE = {"SHARDS": ["eu", "us"]}
    for call in (
        child.enqueue,
        in_a_handler,
        lambda: child.prepare().enqueue(),
        lambda: asyncio.run(child.aenqueue()),
        lambda: enqueue_many(child, [((), {})])[0],
    ):
        assert call().database == "eu"
    settings.BACKWAVE = {"SHARDS": ALIASES, "REQUIRE_SHARD": True}
    assert child.enqueue().database == "eu"

    assert [run.result.status for run in run_jobs()] == ["SUCCESSFUL"] * 7


def test_shard_of_a_parent_id_is_looked_up_once_for_a_batch(django_assert_max_num_queries):
    order = create_order_in("default")
    child = accept_arguments.using(after=accept_arguments.using(database="default").enqueue().id)

    with django_assert_max_num_queries(20):
        found = enqueue_many(child, [((order,), {})] * 40)

    assert {each.database for each in found} == {"default"}
    with pytest.raises(InvalidShard, match="from the shard 'eu'"):
        enqueue_many(child, [((create_order_in("eu"),), {})])


def test_job_with_a_chosen_shard_rejects_a_parent_in_another_shard(settings):
    parent, other = (
        accept_arguments.enqueue(create_order_in("eu")),
        accept_arguments.enqueue(create_order_in("us")),
    )
    child = accept_arguments.using(after=parent)

    for block in (on_shard("default"), transaction.atomic(), serving_shard("us")):
        with block, pytest.raises(InvalidJob, match="another shard, 'eu'"):
            child.enqueue()
    for call in (lambda: child.enqueue(create_order_in("default")), child.using(database="default").enqueue):
        with pytest.raises(InvalidJob, match="another shard, 'eu'"):
            call()
    with pytest.raises(InvalidJob, match="several shards, here 'eu' and 'us'"):
        accept_arguments.using(after=[parent, other]).enqueue()
    settings.BACKWAVE = {"SHARDS": ALIASES, "DATABASE": "us"}
    with serving_shard("us"), pytest.raises(InvalidJob, match="another shard, 'eu'"):
        child.enqueue()

    assert len(enqueued_jobs()) == 2


@pytest.mark.parametrize("delivered", [False, True])
def test_outbox_delivery_job_is_not_mistaken_for_the_parent_with_the_same_id(delivered):
    """Both have one id. The child would run as soon as its parent was delivered, whatever became of that."""
    parent = report_shard.using(outbox="default", database="eu").enqueue()
    if delivered:
        run_jobs()

    with pytest.raises(InvalidJob, match="another shard, 'eu'" if delivered else "still in an outbox"):
        report_shard.using(database="default", after=parent.id).enqueue()


def test_a_job_follows_the_id_of_a_parent_that_is_still_in_the_outbox():
    order = create_order_in("eu")
    with transaction.atomic():
        parent = accept_arguments.using(outbox="default").enqueue(order)
        child = report_shard.using(outbox="default", after=parent.id).enqueue()

    ran = [run.result.id for run in run_jobs() if run.result.database == "eu"]

    assert ran == [parent.id, child.id]


@pytest.mark.parametrize("outbox", ["default", "us"])
def test_why_and_send_event_resolve_an_id_to_the_job_not_its_outbox_delivery(outbox):
    holder = wait_for_approval.using(database="eu", key="k").enqueue()
    id = wait_for_approval.using(outbox=outbox, database="eu", key="k").enqueue().id

    assert (why(id).database, why(id).reasons[0].code) == ("eu", "on-its-way")
    assert send_event(id, "approved", "too early") is False
    run_jobs(database=outbox)

    assert "key was taken" in why(id).reasons[0].text
    assert send_event(id, "approved", "ana") is True
    run_jobs()
    holder.refresh()
    assert holder.return_value == "ana"


def test_pickled_task_stores_its_parents_as_plain_parent_objects():
    child = report_shard.using(after=report_shard.using(database="eu").enqueue())

    assert list(map(type, pickle.loads(pickle.dumps(child)).after)) == [Parent]  # noqa: S301
