"""`using(outbox=…)`: its options, its results, and real workers. G18 has the guarantee."""

import signal
import threading
from contextlib import suppress
from datetime import timedelta
from unittest import mock

import pytest
from django.core.management import CommandError
from django.db import OperationalError, connections, transaction
from django.db.migrations.recorder import MigrationRecorder
from django.tasks.exceptions import TaskResultDoesNotExist

from django_backwave import (
    EnqueueOutcomeUnknown,
    PreparedEnqueue,
    Resolution,
    enqueue_many,
    job,
    operations,
    why,
)
from django_backwave.core.states import JobState
from django_backwave.exceptions import ForeignTransaction, InvalidJob, JobPruned, WaitTimeout
from django_backwave.management.database_check import require_usable_database
from django_backwave.models import Job
from django_backwave.testing import assert_enqueued, assert_not_enqueued, enqueued_jobs, run_jobs
from tests.amqp.support import Crash, echo, end_leases, run_command, wait_until_done, worker
from tests.support.factories import second_connection

pytestmark = pytest.mark.django_db(transaction=True, databases="__all__")

via = echo.using(outbox="default")


@pytest.fixture(autouse=True)
def _store_jobs_in_other_database(settings):
    settings.BACKWAVE = {"DATABASE": "other"}


def deliver_outbox(**options):
    return run_jobs(database="default", **options)


def reason_codes(result):
    return [each.code for each in why(result).reasons]


def test_result_wait_and_why_track_the_job_before_and_after_delivery():
    result = via.enqueue(7)
    with pytest.raises(TaskResultDoesNotExist):
        result.refresh()
    with pytest.raises(WaitTimeout):
        result.wait(0.01)
    assert reason_codes(result) == ["on-its-way", "no-worker"]

    deliver_outbox()
    assert reason_codes(result) == ["no-worker"]
    run_jobs()

    assert result.wait(0) == 7


def test_the_assertions_see_a_job_once_before_and_after_its_delivery():
    result = via.enqueue(7)
    for _ in range(2):
        assert [each.id for each in enqueued_jobs()] == [assert_enqueued(echo, 7).id] == [result.id]
        assert_not_enqueued(echo, 8)
        with pytest.raises(AssertionError, match="none should"):
            assert_not_enqueued(echo)
        deliver_outbox()


@pytest.mark.django_db(databases=["other"])
def test_assert_not_enqueued_needs_access_only_to_the_jobs_database():
    assert_not_enqueued(echo)


@pytest.mark.parametrize("count", [1, 2])
def test_result_enqueued_at_matches_the_outbox_row(count):
    results = enqueue_many(via, [((7,), {})] * count)

    assert [each.enqueued_at for each in results] == [row.enqueued_at for row in Job.objects.using("default")]


def test_wait_started_before_delivery_returns_the_jobs_output():
    def work():
        deliver_outbox(), run_jobs(), connections.close_all()

    result, helper = via.enqueue(7), threading.Timer(0.1, work)
    helper.start()
    assert result.wait(90) == 7
    helper.join()


def test_wait_raises_job_pruned_if_the_delivery_was_cancelled():
    result = via.enqueue(7)
    operations.cancel([result.id], using="default")

    with pytest.raises(JobPruned, match="its delivery from the outbox in 'default' was cancelled"):
        result.wait(1)


def test_duplicate_key_resolves_to_the_existing_job_after_delivery():
    first, second = echo.using(key="k").enqueue(1), via.using(key="k").enqueue(2)
    child, handle = via.using(after=second).enqueue(3), second.handle
    deliver_outbox()
    assert why(second).reasons[0].values["job"] == first.id

    assert [each.result.output for each in run_jobs()] == [1, 3]
    second.refresh(), child.refresh()
    assert (second.id, second.generation, handle.wait(0), handle.get_result().id) == (
        first.id,
        1,
        1,
        first.id,
    )


def test_options_headers_and_batches_arrive(settings):
    settings.BACKWAVE |= {"ON_ENQUEUE": [f"{__name__}.tenant"], "MAX_PAYLOAD": 1000}
    task = via.using(priority=5, tags=["vip"], expires=3600)
    results = enqueue_many(task, [(('"' * 450,), {}), ((2,), {})])
    deliver_outbox()

    rows = Job.objects.using("other").order_by("pk")
    assert [(str(row.pk), row.priority, row.headers) for row in rows] == [
        (each.id, 5, {"tenant": 7}) for each in results
    ]
    assert rows[0].expires_at < rows[0].enqueued_at + timedelta(hours=1), "it counts from the call"


def tenant(task):
    return {"tenant": 7}


def test_a_child_waits_until_its_parent_is_delivered():
    parent = via.enqueue("parent")
    via.using(after=parent).enqueue("child")
    Job.objects.using("default").filter(pk=parent.id).update(priority=-1)

    assert [each.outcome for each in deliver_outbox(until=timedelta(seconds=5))] == ["succeeded"] * 2
    assert [each.result.output for each in run_jobs(until=timedelta(seconds=9))] == ["parent", "child"]


def test_outbox_set_to_the_jobs_database_enqueues_directly():
    result = echo.using(outbox="other").enqueue(1)

    assert Job.objects.using("other").get(pk=result.id).name == echo.job_name


def test_delivery_to_an_alias_of_the_outbox_database_is_dead_lettered(settings):
    via.enqueue(1)
    with second_connection() as second:
        settings.BACKWAVE = {"DATABASE": second}
        [given_up] = deliver_outbox()

    assert (given_up.result.state, "own database" in given_up.result.cause) == (JobState.DEAD_LETTERED, True)


def test_delivery_snoozes_while_the_jobs_database_is_down(caplog):
    via.enqueue(1)
    with connections["other"].execute_wrapper(mock.Mock(side_effect=OperationalError("it is down"))):
        tries = deliver_outbox(until=timedelta(minutes=15))

    assert {each.outcome for each in tries} == {"snoozed"}
    assert len(tries) > 10
    assert "action=delivery_put_off" in caplog.text
    assert [each.outcome for each in deliver_outbox(until=timedelta(minutes=20))] == ["succeeded"]


def test_outbox_enqueue_with_unknown_outcome_resolves_and_replays_without_duplicates():
    def lose_the_answer(execute, sql, *rest):
        done = execute(sql, *rest)
        if sql.startswith("INSERT"):
            raise OperationalError("the connection was lost")
        return done

    with (
        connections["default"].execute_wrapper(lose_the_answer),
        pytest.raises(EnqueueOutcomeUnknown) as lost,
    ):
        via.enqueue(1)
    prepared = PreparedEnqueue.loads(lost.value.prepared[0].dumps())

    assert prepared.resolve() is Resolution.APPLIED
    prepared.enqueue()
    assert (len(deliver_outbox()), len(run_jobs())) == (1, 1)


@pytest.mark.parametrize(
    ("call", "error", "words"),
    [
        (lambda: echo.using(outbox="Default"), InvalidJob, "got 'Default'. There are: 'default', 'other'"),
        (lambda: via.using(key="k", on_conflict="reject").enqueue(1), InvalidJob, "after your call"),
        (lambda: via.using(key="k", on_conflict="new_generation").enqueue(1), InvalidJob, "'new_generation'"),
        (lambda: via.prepare(1), InvalidJob, "can't be prepared"),
        (lambda: job(outbox="default")(tenant), TypeError, r"using\(outbox"),
        (transaction.atomic(lambda: echo.enqueue(1)), ForeignTransaction, r"using\(outbox='default'\)"),
    ],
)
def test_invalid_outbox_usage_raises_and_enqueues_nothing(call, error, words):
    with pytest.raises(error, match=words):
        call()

    assert not Job.objects.using("default").exists()


@pytest.mark.slow
def test_killed_workers_deliver_each_committed_job_once():
    committed = set()
    for number in range(60):
        with suppress(Crash), transaction.atomic():
            id = via.enqueue(number).id
            if number % 6 == 0:
                raise Crash
            committed.add(id)
    options, jobs = ("--database", "default", "--queue", "outbox"), {"BACKWAVE_TEST_JOBS": "other"}
    for _ in range(3):
        killed = run_command("backwave_worker", *options, BACKWAVE_TEST_DIE="deliver: enqueued 5", **jobs)
        assert killed.code == -signal.SIGKILL, killed
        end_leases()

    with worker(*options, **jobs) as process:
        wait_until_done()

    assert sorted(str(each.pk) for each in Job.objects.using("other")) == sorted(committed)
    assert not process.lines_with("action=other_database") + process.lines_with("action=unknown_name")


class MigrateOnlyDefaultRouter:
    def allow_migrate(self, db, app_label, **hints):
        return app_label != "django_backwave" or db == "default"


@pytest.mark.django_db(databases="__all__")
def test_missing_tables_error_mentions_a_router_that_blocks_migrations(settings, monkeypatch):
    monkeypatch.setattr(connections["other"].introspection, "table_names", lambda *_: [])
    monkeypatch.setattr(MigrationRecorder, "applied_migrations", lambda _: {("django_backwave", "0001"): 1})
    again = (
        "migrate django_backwave zero --fake --database other, and then: "
        "manage.py migrate django_backwave --database other"
    )
    with pytest.raises(CommandError, match=f"Run: manage.py {again}"):
        require_usable_database("other")

    settings.DATABASE_ROUTERS = [MigrateOnlyDefaultRouter()]
    with pytest.raises(
        CommandError, match=f"A router keeps django_backwave out of it.*allow_migrate.*{again}"
    ):
        require_usable_database("other")
