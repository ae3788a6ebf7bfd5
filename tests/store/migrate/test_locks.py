"""`migrate` behind an open reader: it holds nobody up, names the reader, and can always be run again."""

from __future__ import annotations

import contextlib
import io
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.core.management import CommandError
from django.db import OperationalError, connection, connections, transaction

from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.monitoring.doctor.schema import check_migrations, check_schema
from tests.store.migrate.support import (
    MIGRATION_NAMES,
    OLD_ALIAS,
    database_at,
    extra_alias,
    migrate,
    open_reader,
    query_value,
)
from tests.support.databases import describe_tables
from tests.support.postgres_server import PostgresServer
from tests.support.processes import running_command, wait_until
from tests.worker.database_servers import alias_on, pgbouncer
from tests.worker.support import (
    attempt_history,
    enqueue,
    start_blocking_job,
    wait_for_renewal,
    wait_for_state,
    worker,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.only_on("postgres", "mysql"),
]

#: Seconds for which one try of a migration's statement may hold others up.
LONGEST_WAIT = 3

ALTERING = {
    "postgresql": "SELECT COUNT(*) FROM pg_stat_activity WHERE datname = '{}' AND query LIKE 'ALTER%'",
    "mysql": "SELECT COUNT(*) FROM information_schema.processlist WHERE db = '{}' AND info LIKE 'ALTER%'",
}
TIMEOUTS = {
    "postgresql": ("lock_timeout", "statement_timeout"),
    "mysql": ("lock_wait_timeout",),
}


def session_timeouts(using):
    question = "SHOW {}" if connection.vendor == "postgresql" else "SELECT @@SESSION.{}"
    return [query_value(using, question.format(name)) for name in TIMEOUTS[connection.vendor]]


def assert_fully_migrated(using=OLD_ALIAS):
    assert [*check_migrations(using=using), *check_schema(using=using)] == []
    assert describe_tables(using) == describe_tables("default")


def test_no_heartbeat_or_enqueue_waits_long_behind_a_migration(tmp_path):
    def enqueue_behind_the_migration():
        """Enqueue as soon as a statement waits for its lock, and return how long that took."""
        wait_until(lambda: query_value("default", ALTERING[connection.vendor].format(name)), what=migration)
        began = time.monotonic()
        enqueue("wait_for_go_file", tmp_path, due_in=3600, using=OLD_ALIAS)
        return time.monotonic() - began

    with database_at(MIGRATION_NAMES[-1]) as name, worker(BACKWAVE_TEST_DATABASE_NAME=name):
        held = start_blocking_job(tmp_path / "held", using=OLD_ALIAS)
        later = {
            "DJANGO_SETTINGS_MODULE": "tests.store.migrate.settings",
            "BACKWAVE_TEST_DATABASE_NAME": name,
        }
        with contextlib.ExitStack() as backup:
            backup.enter_context(open_reader())
            with running_command("migrate", "django_backwave", **later) as migration:
                # All tries are alike. A slow machine can make one seem longer, so one short wait is proof.
                wait_until(lambda: enqueue_behind_the_migration() < LONGEST_WAIT)
                wait_for_renewal(held.job)
                assert migration.running
                backup.close()
                migration.wait()
        held.go()
        wait_for_state(held.job, JobState.SUCCEEDED)

        assert migration.code == 0
        assert "backwave_weight" in describe_tables(OLD_ALIAS)[Job._meta.db_table][1]
        assert attempt_history(held.job) == [(1, "succeeded")]


def test_blocked_migrate_times_out_naming_the_blocking_session_and_can_resume(settings):
    settings.BACKWAVE = {"MIGRATE_TIMEOUT": 2}
    printed = io.StringIO()
    with database_at("0009"):
        before = session_timeouts(OLD_ALIAS)
        with open_reader() as session, pytest.raises(CommandError) as raised:
            migrate(stdout=printed)
        said = str(raised.value)

        assert said.startswith("django_backwave.0012_latches gave up after 2 s: table django_backwave_job ")
        assert f"session {session} (user {connection.settings_dict['USER']}" in said
        assert f"pg_terminate_backend({session})." in said or f"KILL {session}." in said
        exact = connection.vendor == "postgresql" or query_value(OLD_ALIAS, "SELECT @@performance_schema")
        assert ("probably" not in said) == bool(exact)
        assert printed.getvalue().count("Table django_backwave_job is in use by ") == 1
        assert session_timeouts(OLD_ALIAS) == before

        assert "Done by an earlier run: CREATE TABLE" in migrate()
        assert_fully_migrated()
        assert session_timeouts(OLD_ALIAS) == before


@pytest.mark.parametrize("every", [7, 1])
def test_migrate_resumes_after_an_interruption_at_any_statement(every):
    sent = []

    def interrupt(execute, sql, *others):
        result = execute(sql, *others)
        if sql.startswith(("CREATE", "ALTER")) and sql not in sent:
            sent.append(sql)
            if len(sent) % every == 0:
                raise KeyboardInterrupt
        return result

    def ends():
        with contextlib.suppress(KeyboardInterrupt), connections[OLD_ALIAS].execute_wrapper(interrupt):
            return migrate()

    with database_at("0009"):
        while not ends():
            assert len(sent) < 200

        assert len(sent) > 20
        assert_fully_migrated()


@pytest.mark.only_on("postgres")
class TestAnIndex:
    def test_index_build_waits_for_a_writer_without_a_blocking_lock(self, settings):
        """A plain CREATE INDEX would ask for a ShareLock, behind which every other writer queues."""
        settings.BACKWAVE = {"MIGRATE_TIMEOUT": 0.2}
        with database_at("0012"), extra_alias("writer", OLD_ALIAS):
            with transaction.atomic(using="writer"):
                query_value("writer", "DELETE FROM django_backwave_job")
                with pytest.raises(CommandError, match="an index of django_backwave_job waits for"):
                    migrate()

            # Only a concurrent build gets as far as this beside a writer.
            assert (
                query_value(OLD_ALIAS, "SELECT indexrelid::regclass FROM pg_index WHERE NOT indisvalid")
                == "backwave_latching"
            )
            migrate()
            assert_fully_migrated()

    def test_index_build_timeout_names_the_session_with_an_old_snapshot(self, settings):
        settings.BACKWAVE = {"MIGRATE_TIMEOUT": 1.1}
        printed = io.StringIO()
        with database_at("0012"), open_reader("django_migrations") as session:
            with pytest.raises(CommandError, match=f"waits for session {session} "):
                migrate()
            settings.BACKWAVE = {"MIGRATE_TIMEOUT": 0.01}
            with pytest.raises(CommandError, match=f"waits for session {session} "):
                migrate(stdout=printed)

        assert f"Index backwave_latching waits for session {session} " in printed.getvalue()

    def test_migrate_waits_for_an_index_build_left_by_a_killed_run(self):
        def waiting(verb):
            sql = "SELECT COUNT(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = "
            return query_value("default", f"{sql} '{name}' AND query LIKE '{verb} INDEX%'")

        def run():
            with extra_alias(OLD_ALIAS, "default", NAME=name):
                migrate()

        def killed_run():
            with (
                extra_alias(OLD_ALIAS, "default", NAME=name),
                contextlib.suppress(OperationalError),
            ):  # a deadlock
                columns = "(latching, id) WHERE latching IS NOT NULL"
                query_value(
                    OLD_ALIAS, f"CREATE INDEX CONCURRENTLY backwave_latching ON django_backwave_job {columns}"
                )

        with database_at("0012") as name, ThreadPoolExecutor(2) as pool:
            with open_reader():
                first = pool.submit(killed_run)
                wait_until(lambda: waiting("CREATE"))
                second = pool.submit(run)
                wait_until(lambda: waiting("DROP"))
            first.result(), second.result()

            assert_fully_migrated()

    def test_index_on_a_new_table_does_not_wait_for_old_snapshots(self, settings):
        settings.BACKWAVE = {"MIGRATE_TIMEOUT": 1}
        with database_at("0013"), open_reader("django_migrations"):
            migrate()

            assert_fully_migrated()

    def test_index_build_disables_and_restores_statement_timeout(self):
        with database_at("0012"):
            query_value(
                OLD_ALIAS,
                """
                CREATE FUNCTION note() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
                    ASSERT current_setting('statement_timeout') = '0';
                END $$;
                CREATE EVENT TRIGGER note ON ddl_command_start EXECUTE FUNCTION note();
                SET statement_timeout = '77s'
            """,
            )
            migrate()

            assert query_value(OLD_ALIAS, "SHOW statement_timeout") == "77s"

    def test_migrate_leaks_no_timeout_setting_into_a_pooled_session(self, tmp_path):
        """Between two statements the pooler's one session may serve any other client."""
        seen = set()

        def look(execute, sql, *others):
            if not connections["pooled"].in_atomic_block:
                seen.update(session_timeouts("stranger"))
            return execute(sql, *others)

        with PostgresServer() as server, alias_on(server, "direct"):
            migrate("0009", using="direct")
            with (
                pgbouncer(server, tmp_path, ignored="options") as port,
                extra_alias("pooled", "direct", PORT=port),
                extra_alias("stranger", "pooled"),
                connections["pooled"].execute_wrapper(look),
            ):
                migrate("0012", using="pooled")
                with transaction.atomic(using="direct"):
                    query_value("direct", "DELETE FROM django_backwave_job")
                    query_value("stranger", "SET statement_timeout = 500")  # as the role's own would be
                    with pytest.raises(CommandError) as raised:
                        migrate(using="pooled")
                    query_value("stranger", "RESET statement_timeout")
                migrate(using="pooled")

            assert "run migrate again with settings that bypass the pooler" in str(raised.value)
            assert seen == {"0", "500ms"}
            assert [*check_migrations(using="direct"), *check_schema(using="direct")] == []

    def test_index_build_works_inside_a_transaction(self):
        with database_at("0012"):
            with transaction.atomic(using=OLD_ALIAS):
                migrate()

            assert_fully_migrated()
