"""Atomic work runs at the project's isolation level."""

from functools import partial
from unittest import mock

import pytest
from django.db import connection, connections, transaction

from django_backwave import job
from django_backwave.amqp import on_message, receivers
from django_backwave.client import builtin_jobs
from django_backwave.store.common import permits
from django_backwave.store.enqueue.enqueue import insert_one
from django_backwave.testing import run_jobs, virtual_clock
from tests.amqp.support import make_delivery
from tests.app.models import Account, Entry
from tests.docs.conftest import empty_registries  # noqa: F401
from tests.store.isolation_levels import STRICT_LEVELS, execute, level_option, set_session_level
from tests.store.snapshots import use_repeatable_read
from tests.support.factories import second_connection

pytestmark = [
    pytest.mark.only_on("postgres", "mysql"),
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("empty_registries"),
]


@pytest.fixture(autouse=True)
def _new_session(transactional_db):
    connection.close()
    yield
    connection.close()


def changed_options(options):
    return mock.patch.dict(connection.settings_dict["OPTIONS"], options)


def logged(caplog, kind):
    return [line for line in caplog.messages if f"kind={kind}" in line]


def call_statement(sql=None):
    if sql:
        execute(sql)
    Entry.objects.count()


def call_in_block(context, sql=None):
    with context.atomic():
        call_statement(sql)


def call_in_step(context, sql=None, atomic=True):
    context.step("write", call_statement, sql, atomic=atomic)


def call_in_own_transaction(sql=None):
    with transaction.atomic():
        call_statement(sql)


def sees_a_later_commit():
    Account.objects.count()
    with second_connection() as other:
        Entry.objects.using(other).create(key="committed meanwhile")
    return Entry.objects.filter(key="committed meanwhile").exists()


def note_whether_it_has_a_snapshot(*_):
    Entry.objects.create(key="has a snapshot", value=str(not sees_a_later_commit()))


def had_snapshot():
    return Entry.objects.get(key="has a snapshot").value == "True"


def note_in_block(context, *_):
    with context.atomic():
        note_whether_it_has_a_snapshot()


def note_in_step(context):
    context.step("write", note_whether_it_has_a_snapshot, atomic=True)


def note_in_loop(context):
    Account.objects.create(cents=0)
    context.each("write", Account.objects.all(), note_whether_it_has_a_snapshot, atomic=True)


def run_job(function, *args, **options):
    job(name="shop.book", **options)(function).enqueue(*args)
    assert [each.outcome for each in run_jobs()] == ["succeeded"]


def ignore_message(message):
    pass


ATOMIC_WORK = {
    "job": partial(run_job, call_statement, atomic=True),
    "block": partial(run_job, call_in_block, takes_context=True),
    "step": partial(run_job, call_in_step, takes_context=True, steps=["write"]),
}

WORK_THAT_NOTES_ITS_SNAPSHOT = {
    "job": partial(run_job, note_whether_it_has_a_snapshot, atomic=True),
    "block": partial(run_job, note_in_block, takes_context=True),
    "step": partial(run_job, note_in_step, takes_context=True, steps=["write"]),
    "loop": partial(run_job, note_in_loop, takes_context=True, steps=["write"]),
}


class TestProjectLevel:
    @pytest.mark.parametrize("where", ["session", "OPTIONS"])
    @pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ"])
    @pytest.mark.parametrize("work", WORK_THAT_NOTES_ITS_SNAPSHOT)
    def test_each_kind_of_atomic_work_has_it(self, work, level, where):
        with changed_options(level_option(level) if where == "OPTIONS" else {}):
            if where == "session":
                set_session_level(level)
            WORK_THAT_NOTES_ITS_SNAPSHOT[work]()

        assert had_snapshot() == (level == "REPEATABLE READ")

    def test_each_transaction_asks_for_the_level_anew(self):
        with mock.patch.object(permits, "grant", wraps=permits.grant) as grant:
            for level in ("READ COMMITTED", *STRICT_LEVELS, "READ COMMITTED"):
                set_session_level(level)
                ATOMIC_WORK["job"]()

        assert grant.call_count == len(STRICT_LEVELS)

    def test_the_packages_own_transactions_are_read_committed(self):
        set_session_level("REPEATABLE READ")
        insert_one(
            builtin_jobs.new_job(builtin_jobs.builtin_job("block", "own")(note_in_block), None),
            using="default",
        )

        assert [each.outcome for each in run_jobs(queue="own")] == ["succeeded"]
        assert not had_snapshot()

    def test_the_job_of_a_message_runs_after_its_handler_has_moved_to_another_database(self):
        on_message("refunds")(ignore_message)
        insert_one(receivers.declared()["refunds"].build_job(make_delivery(1).message, None), using="default")
        with second_connection() as other, mock.patch.dict(connections.settings, {other: {}}):
            on_message("refunds", using=other)(ignore_message)

            assert [each.outcome for each in run_jobs()] == ["succeeded"]


class TestRaisedLevel:
    @pytest.mark.parametrize(
        "statement",
        [
            pytest.param(
                "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", marks=pytest.mark.only_on("postgres")
            ),
            "/* why */ set transaction read write, isolation level repeatable read",
        ],
    )
    @pytest.mark.parametrize("work", ["job", "block", "step"])
    def test_the_job_succeeds_and_it_is_logged_once(self, caplog, work, statement):
        for _ in range(2):
            ATOMIC_WORK[work](statement)

        [line] = logged(caplog, "raised_isolation")
        assert "name=shop.book" in line
        assert "OPTIONS" in line

    @pytest.mark.parametrize(
        "statement",
        [
            "SET TRANSACTION ISOLATION LEVEL READ COMMITTED",
            "SET TRANSACTION READ WRITE",
            "SELECT '; SET TRANSACTION ISOLATION LEVEL SERIALIZABLE'",
        ],
    )
    def test_other_statements_log_nothing(self, caplog, statement):
        ATOMIC_WORK["job"](statement)

        assert logged(caplog, "raised_isolation") == []

    @pytest.mark.only_on("mysql")
    @pytest.mark.parametrize("has_snapshots", [False, True])
    def test_serializable_is_logged_on_mariadb_only_with_snapshot_isolation(self, caplog, has_snapshots):
        with connection.cursor() as cursor:
            use_repeatable_read(cursor, snapshot_isolation=has_snapshots)
        set_session_level("READ COMMITTED")

        ATOMIC_WORK["job"]("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")

        assert len(logged(caplog, "raised_isolation")) == has_snapshots

    def test_a_plain_handler_logs_nothing(self, caplog):
        run_job(call_in_own_transaction, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")

        assert logged(caplog, "raised_isolation") == []


@pytest.mark.parametrize("level", STRICT_LEVELS)
def test_atomic_job_at_a_strict_level_succeeds_under_a_virtual_clock(level):
    task = job(name="under-a-virtual-clock", atomic=True)(call_statement)

    with changed_options(level_option(level)), virtual_clock():
        task.enqueue()

        assert [each.outcome for each in run_jobs()] == ["succeeded"]
