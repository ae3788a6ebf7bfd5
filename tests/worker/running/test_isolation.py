"""Atomic work runs at READ COMMITTED, and a project that has asked for a stricter level is told so."""

from functools import partial
from unittest import mock

import pytest
from django.db import connection, connections, transaction

from django_backwave import job
from django_backwave.amqp import on_message, receivers
from django_backwave.checks import check_handlers
from django_backwave.client import builtin_jobs
from django_backwave.store.database import isolation
from django_backwave.store.enqueue.enqueue import insert_one
from django_backwave.testing import run_jobs
from tests.amqp.support import PaymentsHandler, make_delivery
from tests.app.models import Entry
from tests.contrib.celery.conftest import celery_folder, tasks  # noqa: F401
from tests.docs.conftest import empty_registries  # noqa: F401
from tests.store.snapshots import use_repeatable_read
from tests.support.factories import second_connection

pytestmark = [
    pytest.mark.rest,
    pytest.mark.only_on("postgres", "mysql"),
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("empty_registries"),
]


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


@pytest.fixture(autouse=True)
def _new_session(transactional_db):
    connection.close()
    yield
    connection.close()


def set_session_level(level):
    scope = "SESSION CHARACTERISTICS AS" if connection.vendor == "postgresql" else "SESSION"
    execute(f"SET {scope} TRANSACTION ISOLATION LEVEL {level}")


def has_snapshot_isolation():
    with connection.cursor() as cursor:
        cursor.execute("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'")
        return any(value == "ON" for _, value in cursor.fetchall())


def level_option(level):
    if connection.vendor == "mysql":
        return {"isolation_level": level}
    return {"isolation_level": connection.Database.IsolationLevel[level.replace(" ", "_")]}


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


def call_in_loop(context):
    Entry.objects.get_or_create(key="row")
    context.each("write", Entry.objects.all(), str, atomic=True)


def call_in_own_transaction(sql=None):
    with transaction.atomic():
        call_statement(sql)


def expect_to_see_a_later_commit():
    assert not Entry.objects.exists()
    with second_connection() as other:
        Entry.objects.using(other).create(key="committed meanwhile")
    assert Entry.objects.exists()


def run_job(function, *args, **options):
    job(name="shop.book", **options)(function).enqueue(*args)
    assert [each.outcome for each in run_jobs()] == ["succeeded"]


def ignore_message(message):
    pass


def consume_message():
    PaymentsHandler().apply(make_delivery(1))


def run_job_of_message():
    PaymentsHandler().apply(make_delivery(1, id=""))  # a message without an id becomes a job at once
    PaymentsHandler().declare(message_id=lambda message: "given")
    assert [each.outcome for each in run_jobs()] == ["succeeded"]


ATOMIC_WORK = {
    "job": partial(run_job, call_statement, atomic=True),
    "block": partial(run_job, call_in_block, takes_context=True),
    "step": partial(run_job, call_in_step, takes_context=True, steps=["write"]),
    "loop": partial(run_job, call_in_loop, takes_context=True, steps=["write"]),
    "message": consume_message,
    "job of a message": run_job_of_message,
}


class TestLoweredLevel:
    @pytest.mark.parametrize("work", ATOMIC_WORK)
    def test_each_kind_of_atomic_work_logs_it(self, caplog, work):
        set_session_level("SERIALIZABLE")

        ATOMIC_WORK[work]()

        [line] = logged(caplog, "lowered_isolation")
        assert "are SERIALIZABLE" in line
        assert "select_for_update()" in line

    def test_only_an_atomic_celery_task_logs_it(self, caplog, tasks):  # noqa: F811
        set_session_level("SERIALIZABLE")
        (tasks.add.s(1, 2) | tasks.note.s()).delay()  # the next task is written with the first one's success
        run_jobs()
        assert logged(caplog, "lowered_isolation") == []

        tasks.books.delay("kept")
        run_jobs()

        assert len(logged(caplog, "lowered_isolation")) == 1

    def test_it_is_logged_once_for_all_jobs_and_connections(self, caplog):
        for work in ("job", "message"):
            connection.close()
            set_session_level("SERIALIZABLE")
            ATOMIC_WORK[work]()

        assert len(logged(caplog, "lowered_isolation")) == 1

    @pytest.mark.parametrize("where", ["session", "OPTIONS"])
    @pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
    def test_only_a_level_that_prevents_lost_updates_is_logged(self, caplog, level, where):
        with changed_options(level_option(level) if where == "OPTIONS" else {}):
            if where == "session":
                set_session_level(level)
            has_snapshots = connection.vendor == "postgresql" or has_snapshot_isolation()
            ATOMIC_WORK["job"]()

        protects = level == "SERIALIZABLE" or (level == "REPEATABLE READ" and has_snapshots)
        assert len(logged(caplog, "lowered_isolation")) == protects

    @pytest.mark.only_on("mysql")
    @pytest.mark.parametrize("work", ["job", "message"])
    @pytest.mark.parametrize("has_snapshots", [False, True])
    def test_repeatable_read_is_logged_only_with_snapshot_isolation(self, caplog, has_snapshots, work):
        with connection.cursor() as cursor:
            use_repeatable_read(cursor, snapshot_isolation=has_snapshots)

        ATOMIC_WORK[work]()

        assert len(logged(caplog, "lowered_isolation")) == has_snapshots

    @pytest.mark.only_on("mysql")
    def test_snapshot_isolation_at_read_committed_logs_nothing(self, caplog):
        with connection.cursor() as cursor:
            use_repeatable_read(cursor, snapshot_isolation=True)
        set_session_level("READ COMMITTED")

        ATOMIC_WORK["job"]()

        assert logged(caplog, "lowered_isolation") == []

    @pytest.mark.only_on("postgres")
    def test_read_committed_in_the_options_overrides_the_sessions_default(self, caplog):
        with changed_options(level_option("READ COMMITTED")):
            set_session_level("SERIALIZABLE")
            ATOMIC_WORK["job"]()

        assert logged(caplog, "lowered_isolation") == []

    def test_plain_handlers_and_the_packages_own_transactions_log_nothing(self, caplog):
        set_session_level("SERIALIZABLE")
        run_job(call_in_step, None, False, takes_context=True, steps=["write"])
        PaymentsHandler().apply(make_delivery(1, id=""))  # it becomes a job without a call of its handler
        for task in (
            builtin_jobs.builtin_job("whole", "own", atomic=True)(lambda context, sql: call_statement(sql)),
            builtin_jobs.builtin_job("block", "own")(call_in_block),
        ):
            insert_one(builtin_jobs.new_job(task, None), using="default")

        assert [each.outcome for each in run_jobs(queue="own")] == ["succeeded"] * 2
        assert logged(caplog, "lowered_isolation") == []

    def test_silencing_the_check_silences_the_line(self, caplog, settings):
        settings.SILENCED_SYSTEM_CHECKS = ["django_backwave.W046"]
        set_session_level("SERIALIZABLE")

        ATOMIC_WORK["job"]()

        assert logged(caplog, "lowered_isolation") == []

    def test_the_level_is_read_once_per_connection(self):
        with mock.patch.object(isolation, "_read_session_level", wraps=isolation._read_session_level) as read:
            for _ in range(2):
                ATOMIC_WORK["job"]()

        assert read.call_count == 1

    def test_the_job_of_a_message_runs_after_its_handler_has_moved_to_another_database(self):
        on_message("refunds")(ignore_message)
        insert_one(receivers.declared()["refunds"].build_job(make_delivery(1).message, None), using="default")
        with second_connection() as other, mock.patch.dict(connections.settings, {other: {}}):
            on_message("refunds", using=other)(ignore_message)

            assert [each.outcome for each in run_jobs()] == ["succeeded"]

    @pytest.mark.only_on("mysql")
    def test_reading_the_level_does_not_undo_read_committed(self):
        set_session_level("REPEATABLE READ")

        run_job(expect_to_see_a_later_commit, atomic=True)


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
        assert isolation.ADVICE in line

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

        ATOMIC_WORK["job"]("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")

        assert len(logged(caplog, "raised_isolation")) == has_snapshots

    def test_a_plain_handler_logs_nothing(self, caplog):
        run_job(call_in_own_transaction, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")

        assert logged(caplog, "raised_isolation") == []


class TestCheck:
    def warnings(self, options):
        with changed_options(options):
            return [each.msg for each in check_handlers() if each.id == "django_backwave.W046"]

    def test_it_names_atomic_jobs_and_message_handlers(self):
        job(name="shop.book", atomic=True)(call_statement)
        job(name="shop.plain")(call_in_own_transaction)
        PaymentsHandler()

        [text] = self.warnings(level_option("SERIALIZABLE"))

        assert text.endswith("update: shop.book, @on_message('payments').")

    def test_it_names_atomic_celery_tasks(self, tasks):  # noqa: F811
        [text] = self.warnings(level_option("SERIALIZABLE"))

        assert "books" in text

    def test_plain_and_built_in_jobs_pass(self):
        job(name="shop.plain")(call_in_own_transaction)
        builtin_jobs.builtin_job("own", "own", atomic=True)(call_statement)

        assert self.warnings(level_option("SERIALIZABLE")) == []

    def test_only_a_level_that_prevents_lost_updates_is_reported(self):
        job(name="shop.book", atomic=True)(call_statement)

        assert self.warnings({}) == self.warnings(level_option("READ COMMITTED")) == []
        assert len(self.warnings(level_option("REPEATABLE READ"))) == (connection.vendor == "postgresql")

    def test_a_level_in_the_servers_options_counts_unless_django_overrides_it(self):
        job(name="shop.book", atomic=True)(call_statement)
        options = {
            "postgresql": {"options": r"-c default_transaction_isolation=repeatable\ read"},
            "mysql": {"init_command": "SET tx_isolation = 'SERIALIZABLE'", "isolation_level": None},
        }[connection.vendor]

        assert len(self.warnings(options)) == 1
        assert self.warnings(options | level_option("READ COMMITTED")) == []
