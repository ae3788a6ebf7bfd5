"""Where jobs go, and how they are found again."""

import asyncio
import pickle
import re
from contextlib import ExitStack
from datetime import timedelta

import pytest
from django.contrib.auth.models import User
from django.core.checks import run_checks
from django.db import OperationalError, connections, transaction
from django.tasks.exceptions import TaskResultDoesNotExist
from django.template import Context, Template
from django.test import Client, TestCase
from django.test.utils import CaptureQueriesContext

from django_backwave import (
    JobHandle,
    PreparedEnqueue,
    current_shard,
    enqueue_many,
    first_time,
    job,
    on_shard,
    operations,
    schedules,
    send_event,
    why,
)
from django_backwave.amqp import on_message
from django_backwave.base.ids import new_id
from django_backwave.checks.databases import check_databases
from django_backwave.exceptions import (
    ForeignTransaction,
    InvalidJob,
    InvalidSchedule,
    InvalidShard,
    NotAtomic,
)
from django_backwave.features.schedules import declared as declarations
from django_backwave.models import Job, Pause
from django_backwave.testing import (
    assert_enqueued,
    assert_not_enqueued,
    enqueued_jobs,
    receive,
    run_jobs,
    run_schedules,
)
from tests.amqp.support import payments  # noqa: F401
from tests.app.models import Entry
from tests.integration.shards.jobs import forward_through_shards, fulfil, pay, report_shard, save_entry, tick
from tests.integration.shards.support import (
    ALIASES,
    SHARDED,
    databases_with_job,
    declare_schedule,
    entry_keys,
)

pytestmark = [*SHARDED]


def task_for_database(alias):
    return report_shard.using(database=alias)


def enqueue_in_transactions(*blocks):
    """Enqueue inside transactions on these aliases, and inside these other blocks."""
    with ExitStack() as stack:
        for each in blocks:
            stack.enter_context(transaction.atomic(using=each) if isinstance(each, str) else each)
        return report_shard.enqueue()


@pytest.mark.parametrize("open_on", [(), ("default",)])
def test_a_transaction_on_the_usual_database_chooses_no_shard(open_on):
    with pytest.raises(InvalidShard, match="Nothing has chosen a shard"):
        enqueue_in_transactions(*open_on)

    assert enqueue_in_transactions(on_shard("default"), *open_on).database == "default"


@pytest.mark.parametrize(("open_on", "home"), [(("us",), "us"), (("default", "asia"), "asia")])
def test_enqueue_uses_the_shard_of_the_open_transaction(open_on, home):
    result = enqueue_in_transactions(*open_on)

    assert (databases_with_job(result), result.database, result.handle.database) == ([home], home, home)


def test_rollback_removes_the_job_and_on_commit_enqueues_in_its_own_shard():
    made = []
    with transaction.atomic(using="us"):
        gone = report_shard.enqueue()
        transaction.set_rollback(True, using="us")
    with transaction.atomic(using="us"):
        transaction.on_commit(lambda: made.append(report_shard.enqueue()), using="us")
    with transaction.atomic(using="eu"):
        transaction.on_commit(lambda: made.append(report_shard.enqueue()), using="eu")

    assert [databases_with_job(each) for each in (gone, *made)] == [[], ["us"], ["eu"]]


def test_a_callback_that_a_test_captures_enqueues_in_its_shard():
    made, block = [], transaction.atomic(using="us")
    block._from_testcase = True
    with block, TestCase.captureOnCommitCallbacks(using="us", execute=True):
        transaction.on_commit(lambda: made.append(report_shard.enqueue()), using="us")

    assert databases_with_job(made[0]) == ["us"]


def test_a_job_that_could_commit_without_its_transaction_is_refused(settings):
    with pytest.raises(ForeignTransaction, match="shards 'eu' and 'us'"):
        enqueue_in_transactions("eu", "us")
    with pytest.raises(ForeignTransaction, match="outbox='eu'"), transaction.atomic(using="eu"):
        task_for_database("us").enqueue()
    with pytest.raises(ForeignTransaction):
        enqueue_in_transactions(on_shard("us"), "eu")
    settings.BACKWAVE = {"SHARDS": ALIASES, "DATABASE": "eu"}
    with pytest.raises(ForeignTransaction):
        enqueue_in_transactions("eu", "us")

    assert enqueued_jobs() == []
    assert [
        enqueue_in_transactions(*each).database
        for each in ((on_shard("eu"),), ("us",), (on_shard("us"), "eu", "us"))
    ] == [
        "eu",
        "us",
        "us",
    ]


def test_unknown_shard_alias_and_cross_shard_parent_are_rejected():
    for call in (lambda: on_shard("EU"), lambda: on_shard(None), task_for_database("other").enqueue):
        with pytest.raises(InvalidShard, match="one of 'default', 'eu', 'us'"):
            call()
    with pytest.raises(InvalidJob, match="alias of DATABASES, got 'mars'"):
        task_for_database("mars")
    with pytest.raises(InvalidJob, match="in another shard"):
        task_for_database("us").using(after=task_for_database("eu").enqueue()).enqueue()


def test_each_way_to_enqueue_keeps_its_shard():
    async def from_a_coroutine():
        with on_shard("asia"):
            return await report_shard.aenqueue()

    text = task_for_database("us").prepare().dumps()
    with on_shard("eu"):
        repeated = PreparedEnqueue.loads(text).enqueue()
    [one_of_many], keyed = (
        enqueue_many(task_for_database("eu"), [((), {})]),
        task_for_database("us").using(key="k").enqueue(),
    )
    found = [
        asyncio.run(from_a_coroutine()),
        repeated,
        one_of_many,
        keyed,
        task_for_database("us").using(key="k").enqueue(),
    ]

    assert [(*databases_with_job(each), each.database) for each in found] == [
        (alias, alias) for alias in ("asia", "us", "eu", "us", "us")
    ]


def test_result_its_pickle_and_its_handle_query_only_their_shard():
    parent = task_for_database("asia").enqueue()
    child = task_for_database("asia").using(after=parent).enqueue()
    with ExitStack() as stack:
        others = [stack.enter_context(CaptureQueriesContext(connections[each])) for each in ("default", "eu")]
        copy = pickle.loads(pickle.dumps(child))  # noqa: S301
        assert ([each.id for each in copy.parents()], why(copy).database) == ([parent.id], "asia")
        copy.cancel()
        copy.refresh()
        assert copy.state.label == "cancelled"
        copy.requeue()
        run_jobs(database="asia")
        assert JobHandle.loads(child.dumps()).wait(1) == "asia"

    assert not [query["sql"] for each in others for query in each]


def test_a_bare_id_is_found_in_any_shard():
    first, second, missing = (
        task_for_database("us").enqueue(),
        task_for_database("africa").enqueue(),
        str(new_id()),
    )

    assert (report_shard.get_result(second.id).database, why(second.id).database) == ("africa", "africa")
    assert len(operations.cancel([first.id, second.id, missing])) == 2
    assert enqueued_jobs() == []
    with pytest.raises(TaskResultDoesNotExist):
        report_shard.get_result(missing)


def test_the_progress_of_a_job_is_read_in_its_shard():
    result, template = (
        task_for_database("us").enqueue(),
        Template("{% load backwave %}{% backwave_progress job %}"),
    )
    pages = [template.render(Context({"job": each})) for each in (result, result.id)]
    run_jobs()

    for page in pages:
        assert Client().get(re.search(r'"(/[^"]*progress/[^"]+)"', page)[1]).json()["state"] == "succeeded"


@pytest.mark.only_on("postgres", "mysql")
def test_unknown_id_raises_operational_error_while_a_shard_is_unreachable(shards, settings):
    settings.BACKWAVE = {"SHARDS": ALIASES[::-1]}
    result = task_for_database("eu").enqueue()
    with shards.last_away():
        assert report_shard.get_result(result.id).database == "eu"
        with pytest.raises(OperationalError):
            report_shard.get_result(str(new_id()))


def test_on_commit_enqueue_inside_another_shards_transaction_is_refused():
    made = []
    transaction.on_commit(lambda: made.append(report_shard.enqueue()), using="us")
    with transaction.atomic(using="eu"), pytest.raises(ForeignTransaction), transaction.atomic(using="us"):
        transaction.on_commit(report_shard.enqueue, using="us")

    assert [each.id for each in enqueued_jobs()] == [made[0].id]
    assert made[0].database == "us"


@pytest.mark.parametrize("usual", [None, "eu"])
def test_a_router_names_the_shard_of_a_request(settings, usual):
    class ByRequest:
        shard = "us"

        def db_for_write(self, model, **hints):
            return current_shard() or self.shard

    settings.BACKWAVE, settings.DATABASE_ROUTERS = {"SHARDS": ALIASES, "DATABASE": usual}, [ByRequest()]

    assert [enqueue_in_transactions(*each).database for each in ((), ("eu", "us"), ("asia",))] == [
        "us",
        "us",
        "asia",
    ]
    assert task_for_database(usual or "default").enqueue().database == (usual or "default")
    if usual is None:
        ByRequest.shard = "other"
        with pytest.raises(InvalidShard, match="got 'other'"):
            report_shard.enqueue()


def test_an_instance_is_not_saved_over_another_shards_row():
    entry = Entry.objects.using("eu").create(key="of eu")

    with pytest.raises(InvalidShard, match="would write it to 'us'"):
        save_entry.using(outbox="eu", database="us").enqueue(entry)
    with pytest.raises(InvalidShard, match="add database="):
        tick.using(outbox="eu").enqueue(entry.pk)
    save_entry.using(database="eu").enqueue(entry)
    save_entry.using(database="default").enqueue(entry)  # there the router leaves it where it is
    run_jobs()

    assert [entry_keys(alias) for alias in ("default", "eu", "us")] == [[], ["of eu"], []]


def test_an_instance_of_the_usual_database_is_not_saved_over_a_shards_row():
    entry, user = Entry.objects.create(key="of default"), User.objects.create(username="ada")
    Entry.objects.using("eu").create(pk=entry.pk, key="of eu")

    with transaction.atomic(using="eu"):
        with pytest.raises(InvalidShard, match=r"from the database 'default'.* would write it to 'eu'"):
            save_entry.enqueue(entry)
        shared = save_entry.enqueue(user)  # the router leaves users where they are
    run_jobs()

    assert (shared.wait(0), entry_keys("eu"), User.objects.using("eu").count()) == (None, ["of eu"], 0)


def test_stored_arguments_are_not_saved_over_another_shards_row():
    result = save_entry.using(database="eu").enqueue(Entry.objects.using("eu").create(key="of eu"))
    result.refresh()

    for call in (
        lambda: save_entry.using(database="us").enqueue(*result.args),
        lambda: save_entry.using(database="us").prepare(entry={"nested": result.args}),
        lambda: enqueue_many(save_entry.using(database="us"), [(result.args, {})]),
    ):
        with pytest.raises(InvalidShard, match="would write it to 'us'"):
            call()
    assert save_entry.using(database="eu").enqueue(*result.args).database == "eu"


def test_a_schedules_instance_is_not_saved_over_another_shards_row(clock):
    entry = Entry.objects.using("eu").create(key="of eu")

    with on_shard("us"), pytest.raises(InvalidSchedule, match="would write it to 'us'"):
        schedules.put("stored", save_entry, "@daily", args=[entry])
    with pytest.raises(InvalidSchedule, match="would write it to 'us'"):
        declare_schedule(save_entry.using(database="us"), "declared", args=[entry], occurrence=None)
    with on_shard("eu"):
        with pytest.raises(InvalidSchedule, match="Name its shard with on_shard"):
            schedules.put("stored", save_entry.using(database="eu"), "@daily", args=[entry])
        assert schedules.put("stored", save_entry, "@daily", args=[entry])
    assert (
        declare_schedule(save_entry.using(database="eu"), "declared", args=[entry], occurrence=None).shard
        == "eu"
    )


def test_on_shard_as_a_decorator_raises_type_error():
    with pytest.raises(TypeError, match="no decorator"):
        on_shard("eu")(entry_keys)


def test_an_operation_without_ids_needs_a_shard():
    for call in (
        lambda: operations.pause(queue="default"),
        lambda: schedules.put("digest", report_shard, "@daily"),
        lambda: schedules.remove("digest"),
        lambda: send_event(fulfil, "approved", key="order:7"),
    ):
        with pytest.raises(InvalidShard, match="works in one shard, and none is named"):
            call()
    with on_shard("us"):
        operations.pause(queue="default")

    assert [alias for alias in ALIASES if Pause.objects.using(alias).exists()] == ["us"]


def test_handlers_find_their_rows_and_their_threads_know_the_shard():
    for alias in ("eu", "us"):
        with transaction.atomic(using=alias):
            Entry.objects.using(alias).create(key="order:7")
            pay.enqueue(7)
            report_shard.enqueue()
    report_shard.using(database="default").enqueue()
    assert_enqueued(pay.using(database="us"), 7)
    assert_not_enqueued(pay.using(database="asia"))
    with on_shard("eu"):
        assert [run.result.output for run in run_jobs()] == ["eu", "eu"]

    assert [run.result.output for run in run_jobs()] == [None, "us", "us"]
    assert ([entry_keys(each, "paid") for each in ("eu", "us", "asia")], current_shard()) == (
        [["paid:7"], ["paid:7"], []],
        None,
    )


@job(atomic=True)
def write_to_alias(alias):
    Entry.objects.using(alias).create(key="stray")


@pytest.mark.parametrize(("home", "alias"), [("eu", "default"), ("eu", "us"), ("default", "us")])
def test_an_atomic_job_may_not_write_to_another_shard(home, alias):
    write_to_alias.using(database=home).enqueue(alias)

    with pytest.raises(NotAtomic, match="current_shard"):
        run_jobs()
    assert entry_keys(alias) == []


def test_a_messages_handler_has_the_shard_of_its_inbox(payments):  # noqa: F811
    @on_message("shards", using="us")
    def on_order(message):
        Entry.objects.create(key="received")
        report_shard.enqueue()

    receive(on_order, {})

    assert (entry_keys("us"), [each.database for each in enqueued_jobs()]) == (["received"], ["us"])


def test_outbox_delivers_jobs_between_shards():
    with transaction.atomic(using="eu"):
        result = forward_through_shards.using(outbox="eu", database="us").enqueue("eu", "asia")
    assert (databases_with_job(result), why(result).reasons[0].code) == (["eu"], "on-its-way")
    with pytest.raises(TaskResultDoesNotExist):
        forward_through_shards.get_result(result.id)  # its delivery has the same id

    run_jobs()

    assert [entry_keys(each) for each in ALIASES] == [["hop:1"], ["hop:2"], ["hop:0"], []]
    assert forward_through_shards.get_result(result.id).database == "us"


def test_nothing_is_written_to_a_shard_that_was_removed(settings, clock):
    prepared, result = task_for_database("us").prepare(), task_for_database("us").using(outbox="eu").enqueue()
    settings.BACKWAVE = {"SHARDS": ["eu"]}

    with pytest.raises(InvalidShard, match="got 'us'"):
        prepared.enqueue()
    with pytest.raises(LookupError, match="'us', which is not in BACKWAVE"):
        run_jobs()
    assert not Job.objects.using("us").exists()

    settings.BACKWAVE = {"SHARDS": ALIASES}
    run_jobs(until=timedelta(hours=1))
    assert result.wait(0) == "us"


def test_steps_events_and_waits_work_in_each_shard(clock):
    results = [fulfil.using(database=alias).enqueue(7) for alias in ALIASES]
    run_jobs(until=timedelta(hours=1))
    with transaction.atomic(using="eu"):
        assert first_time("stripe", "evt_1")
        assert send_event(fulfil, "approved", "by key", key="order:7")
    assert send_event(results[1], "approved", "by result")
    assert send_event(results[2].id, "approved", "by id")
    with pytest.raises(ForeignTransaction), transaction.atomic(using="eu"):
        send_event(results[3], "approved")
    run_jobs(until=timedelta(days=2), raise_errors=False)

    for each in results:
        each.refresh()
    assert [each.output or each.state.label for each in results] == [
        "by key",
        "by result",
        "by id",
        "dead-lettered",
    ]
    assert [entry_keys(alias) for alias in ALIASES] == [["booked:7"]] * 4


def test_an_event_with_a_key_goes_to_the_shard_that_its_task_names():
    results = [fulfil.using(database=alias).enqueue(7) for alias in ("eu", "us")]
    with on_shard("us"):
        assert send_event(fulfil.using(database="eu"), "approved", "for eu", key="order:7")
    assert send_event(fulfil.using(database="us"), "approved", "for us", key="order:7")
    run_jobs()

    assert [each.wait(0) for each in results] == ["for eu", "for us"]


def test_the_assertions_see_a_job_in_a_shards_outbox():
    with transaction.atomic(using="eu"):
        result = tick.using(outbox="eu", database="us", priority=3).enqueue("noon")

    for _ in ("in the outbox", "delivered"):
        assert assert_enqueued(tick.using(database="us", priority=3), "noon").id == result.id
        with pytest.raises(AssertionError, match="waits to run"):
            assert_not_enqueued(tick)
        assert_not_enqueued(tick, "dusk")
        assert [(each.args, each.database) for each in enqueued_jobs()] == [(["noon"], "us")]
        assert (enqueued_jobs(report_shard), enqueued_jobs(queue="messages")) == ([], [])
        run_jobs(queue="outbox")


def test_a_declared_schedule_belongs_to_one_shard(clock):
    declare_schedule(tick, "usual")
    declare_schedule(tick.using(database="asia"), "named")
    with pytest.raises(InvalidSchedule, match="'other' is no shard"):
        declare_schedule(tick.using(database="other"), "lost")

    made = [
        each
        for name in ("usual", "named")
        for each in run_schedules(name, until=timedelta(hours=3), run=True)
    ]

    assert [each.database for each in made] == ["default"] * 3 + ["asia"] * 3
    assert [list(declarations.declared_schedules(alias)) for alias in ("eu", "us")] == [[], []]
    assert schedules.pause("named")
    assert (schedules.why("named").database, schedules.run_now("named").database) == ("asia", "asia")
    assert Job.objects.using("us").count() == 0


def test_health_names_each_shard_without_a_worker():
    from django_backwave.monitoring import health

    health.concern_cache.found.clear()
    told = " ".join(health.find_problems({}))
    health.concern_cache.found.clear()

    assert all(f"{alias}: No worker" in told for alias in ALIASES)


def test_the_checks_look_at_each_shard(settings, monkeypatch):
    class Forbids:
        def allow_migrate(self, alias, app_label, **hints):
            return alias != "asia"

    settings.DATABASE_ROUTERS = [Forbids()]
    monkeypatch.setitem(connections["us"].settings_dict, "NAME", connections["eu"].settings_dict["NAME"])

    told = {each.id: each.msg for each in check_databases() if each.is_serious()}

    assert "'eu' and 'us'" in told.pop("django_backwave.E015")
    assert "'asia'" in told.pop("django_backwave.E006")
    assert list(told) == ["django_backwave.W036"]


@pytest.mark.parametrize(("listed", "warned"), [(ALIASES, []), (["default", "eu"], ["default"])])
def test_atomic_requests_on_a_shard_gives_w035(settings, monkeypatch, listed, warned):
    settings.BACKWAVE = {"SHARDS": listed}
    monkeypatch.setitem(connections["default"].settings_dict, "ATOMIC_REQUESTS", True)

    told = [each.msg for each in check_databases() if each.id == "django_backwave.W035" and each.is_serious()]

    assert [text.split("'")[1] for text in told] == warned


class JobsOnlyRouter:
    def db_for_write(self, model, **hints):
        return current_shard() if model._meta.app_label == "django_backwave" else None

    db_for_read = db_for_write


class WritesOnlyRouter:
    def db_for_write(self, model, **hints):
        return current_shard()


class RequestDependentRouter:
    def db_for_write(self, model, **hints):
        raise LookupError("no request")


class ReplicaRouter(WritesOnlyRouter):
    def db_for_read(self, model, **hints):
        return "other"


@pytest.mark.parametrize(
    ("routers", "warned"),
    [
        ([], ["W036"]),
        ([JobsOnlyRouter()], ["W036"]),
        ([WritesOnlyRouter()], ["W036"]),
        ([RequestDependentRouter()], ["W036"]),
        (["tests.integration.shards.jobs.Router"], []),
        (["tests.integration.shards.jobs.Router", JobsOnlyRouter()], []),
        ([ReplicaRouter()], []),
    ],
)
def test_routers_that_ignore_current_shard_give_w036(settings, routers, warned):
    settings.BACKWAVE, settings.DATABASE_ROUTERS = {"SHARDS": ["default", "eu", "us"]}, routers

    told = [each.id[-4:] for each in check_databases() if "router" in each.msg]

    assert told == warned


@pytest.mark.parametrize("given", ["eu", ["eu", "eu"], ["mars"], {"eu": 1}, None])
def test_the_checks_refuse_a_wrong_list_of_shards(settings, given):
    settings.BACKWAVE = {"SHARDS": given}

    assert [each for each in run_checks() if each.is_serious() and "SHARDS" in each.msg]
