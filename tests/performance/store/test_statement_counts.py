"""How many statements applications pay for. Unlike times, these numbers know no noise.

A statement is a round trip. BEGIN and COMMIT count where the package sends them, and so do savepoints.
"""

from __future__ import annotations

from contextlib import contextmanager
from datetime import timedelta
from unittest import mock

import pytest
from django.db import connection, connections, transaction
from django.db.models.sql import Query
from django.test.utils import CaptureQueriesContext

from django_backwave import JobState, job
from django_backwave.core.outcome import Succeeded
from django_backwave.models import Job, Key
from django_backwave.store.database import clock
from django_backwave.store.enqueue.unique.plan import EnqueuePlan
from django_backwave.store.settle.atomic import CompletionState, atomic_job_transaction
from django_backwave.store.settle.settle import settle
from django_backwave.worker.database.sessions import configure_worker_connection
from tests.app.models import Entry
from tests.store.latches.handlers import render, step
from tests.store.latches.support import FATAL, claim, enqueue_job, job_states, settle_job, start_job
from tests.store.sequences.support import plain as in_sequence
from tests.support.factories import UNROUTABLE_GRACE, WORKER, make_report, second_connection

pytestmark = pytest.mark.django_db(transaction=True)


@job(name="hourly", key="hourly:{number}", unique_for=3600.000001)
def hourly(number): ...


@job(name="per_entry", key="entry:{entry}")
def per_entry(entry: Entry): ...


@contextmanager
def assert_statement_count(*, postgres, mysql, sqlite, using="default"):
    """Hold the number of a block's statements."""
    with CaptureQueriesContext(connections[using]) as sent:
        yield sent
    if getattr(connection, "mysql_is_mariadb", True):  # MySQL returns nothing of an INSERT, and needs more
        expected = {"postgresql": postgres, "mysql": mysql, "sqlite": sqlite}[connection.vendor]
        assert len(sent) == expected, "\n".join(each["sql"][:150] for each in sent)


@pytest.fixture
def request_transaction():
    with transaction.atomic():
        yield


@pytest.fixture(params=[True, False], ids=["USE_TZ", "local time"])
def with_and_without_use_tz(request, settings):
    settings.USE_TZ, settings.TIME_ZONE = request.param, "America/New_York"


@pytest.mark.usefixtures("with_and_without_use_tz", "request_transaction")
class TestEnqueue:
    def test_plain_enqueue_takes_one_statement(self):
        with assert_statement_count(postgres=1, mysql=1, sqlite=1):
            result = step.enqueue()

        stored = Job.objects.get()
        assert stored.enqueued_at == stored.due_at == result.enqueued_at

    def test_enqueue_with_expiry_takes_one_statement(self):
        with assert_statement_count(postgres=1, mysql=1, sqlite=1):
            result = step.using(expires=0.000_001 + 86_400).enqueue()

        expires_at = clock.add_seconds(Job.objects.get().expires_at, 0)
        assert expires_at - clock.add_seconds(result.enqueued_at, 0) == timedelta(days=1, microseconds=1)

    def test_statement_count_of_an_enqueue_with_tags(self):
        with assert_statement_count(postgres=1, mysql=2, sqlite=2):
            result = step.using(tags=["urgent", ("shop", "north")]).enqueue()

        result.refresh()
        assert result.tags == ("urgent", ("shop", "north"))

    @pytest.mark.parametrize("task", [render, hourly], ids=["for ever", "for an hour"])
    def test_statement_count_of_an_enqueue_with_a_new_key(self, task):
        with assert_statement_count(postgres=4, mysql=4, sqlite=4):
            result = task.enqueue(1)

        assert result.enqueued_at == Job.objects.get().enqueued_at == Key.objects.get().enqueued_at

    def test_statement_count_of_a_duplicate_of_a_pending_job(self):
        first = render.enqueue(1)

        with assert_statement_count(postgres=5, mysql=5, sqlite=5):
            again = render.enqueue(1)

        assert (again.id, again.created, again.args) == (first.id, False, [1])

    def test_statement_count_of_a_duplicate_of_a_succeeded_job(self):
        settle_job(start_job(render.enqueue(1)), Succeeded('"done"'))

        with assert_statement_count(postgres=5, mysql=5, sqlite=5):
            again = render.enqueue(1)

        assert (again.output, again.worker_ids) == ("done", [WORKER])

    def test_statement_count_of_a_new_generation(self):
        settle_job(start_job(render.enqueue(1)))

        with assert_statement_count(postgres=6, mysql=6, sqlite=6):
            assert render.using(on_conflict="new_generation").enqueue(1).generation == 2

    def test_statement_count_of_a_duplicate_of_a_tagged_job(self):
        render.using(tags=["urgent"]).enqueue(1)

        with assert_statement_count(postgres=6, mysql=6, sqlite=6):
            assert render.enqueue(1).tags == ("urgent",)

    @pytest.mark.parametrize("parents", [1, 8])
    def test_statement_count_of_a_child_does_not_grow_with_its_parents(self, parents):
        after = [step.enqueue() for _ in range(parents)]

        with assert_statement_count(postgres=6, mysql=7, sqlite=7):
            child = step.using(after=after).enqueue()

        assert child.state is JobState.WAITING
        assert [each.id for each in child.parents(as_given=True)] == [each.id for each in after]

    def test_statement_count_of_an_enqueue_into_a_sequence(self):
        in_sequence.enqueue("a")

        with assert_statement_count(postgres=6, mysql=6, sqlite=6) as sent:
            assert in_sequence.enqueue("a").state is JobState.WAITING

        # The database plans each subquery anew for each enqueue.
        assert max(each["sql"].count("SELECT") for each in sent) == 3


def count_instances(cls):
    return mock.patch.object(cls, "__init__", autospec=True, side_effect=cls.__init__)


@pytest.mark.usefixtures("request_transaction")
@pytest.mark.parametrize(
    "enqueue", [per_entry.enqueue, lambda _: in_sequence.enqueue("a")], ids=["new key", "sequence"]
)
def test_a_repeated_enqueue_builds_no_orm_query_and_no_plan(enqueue, settings):
    """Building a query takes longer than running it."""
    settings.BACKWAVE = {"NOTIFY": False}  # a throttled notification needs other SQL than one that is sent
    *warmups, last = (Entry.objects.create(key=str(number)) for number in range(3))
    for entry in warmups:
        enqueue(entry)

    with count_instances(Query) as queries, count_instances(EnqueuePlan) as plans:
        assert enqueue(last).created

    assert (queries.call_count, plans.call_count) == (0, 0)


def run_atomic_job(claimed):
    with atomic_job_transaction(
        CompletionState(), claimed, worker=WORKER, report=lambda: make_report(claimed), using="default"
    ):
        entry = Entry.objects.get()
        entry.value = claimed.name
        entry.save()


def test_statement_count_of_an_atomic_job_with_one_read_and_one_write():
    Entry.objects.create(key="balance")
    run_atomic_job(start_job(enqueue_job()))  # which prepares the statement
    claimed = start_job(result := enqueue_job())

    with assert_statement_count(postgres=5, mysql=8, sqlite=7):
        run_atomic_job(claimed)

    assert job_states(result) == "succeeded"


def test_statement_count_of_an_atomic_job_in_a_sequence(settings):
    settings.BACKWAVE = {"NOTIFY": False}  # whether a notification is throttled depends on the time
    Entry.objects.create(key="balance")
    first, second, third = (in_sequence.enqueue("a") for _ in range(3))
    run_atomic_job(start_job(first))  # which prepares the statements
    claimed = start_job(second)

    with assert_statement_count(postgres=6, mysql=16, sqlite=15):
        run_atomic_job(claimed)

    assert job_states(second, third) == "succeeded ready"


def test_statement_count_of_settling_a_job_in_a_chain():
    """With the claim of the next link, that is one more."""
    first = enqueue_job()
    second = enqueue_job(first)
    third = enqueue_job(second)
    with second_connection() as own:
        configure_worker_connection(own, lease=60)

        def finish(claimed):
            settle([make_report(claimed)], worker=WORKER, unroutable_grace=UNROUTABLE_GRACE, using=own)

        finish(start_job(first))  # which prepares the statement
        claimed = start_job(second)
        with assert_statement_count(postgres=8, mysql=14, sqlite=13, using=own):
            finish(claimed)

    assert job_states(first, second, third) == "succeeded succeeded ready"
    assert not Job.objects.exclude(latching=None)


@pytest.mark.only_on("postgres")
@pytest.mark.parametrize("how", ["server_side_binding", "cursor_factory"])
def test_common_operations_work_with_server_side_binding(how):
    from psycopg import Cursor

    options = {"server_side_binding": True} if how == "server_side_binding" else {"cursor_factory": Cursor}
    with mock.patch.dict(connection.settings_dict["OPTIONS"], options):
        connection.close()
        try:
            run_compiled_statements()
        finally:
            connection.close()


def run_compiled_statements():
    """Send each statement that is compiled for an enqueue, an atomic job or a chain."""
    Entry.objects.create(key="balance")
    with transaction.atomic():
        first = hourly.using(tags=["%s"], expires=600).enqueue(1)
        second = step.using(after=[first], expires=600, tags=[("a", "b")]).enqueue()
        third = step.using(after=[second], if_failed="cancel").enqueue()
        assert hourly.enqueue(1).id == first.id
    run_atomic_job(*claim("default"))
    settle_job(*claim("default"), FATAL)

    assert job_states(first, second, third) == "succeeded dead-lettered cancelled"
    assert hourly.enqueue(1).worker_ids == [WORKER]
    assert Entry.objects.get().value == "hourly"
