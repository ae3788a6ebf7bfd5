"""The server resets a job's session. Where it can't do so wholly, the session is closed."""

import random
from contextlib import contextmanager

import pytest
from django.db import connection, connections
from psycopg.conninfo import make_conninfo

from django_backwave.store.database import session_reset
from tests.worker.connection_limit import connection_limited_user
from tests.worker.database.support import needs_reset
from tests.worker.database_servers import query_column

pytestmark = pytest.mark.django_db(transaction=True)

on_postgres, on_mysql = pytest.mark.only_on("postgres"), pytest.mark.only_on("mysql")


@pytest.fixture(autouse=True)
def _connect_first(transactional_db):
    """Later, the test's own connect would take a job's spare."""
    connection.ensure_connection()


def run_job(handler_thread, *statements):
    """Return the id of the job's session, and the first column of its last statement."""
    session_id = "SELECT pg_backend_pid()" if connection.vendor == "postgresql" else "SELECT CONNECTION_ID()"
    results = []
    handler_thread.run(
        lambda: results.extend(query_column("default", each) for each in (session_id, *statements))
    )
    return results[0][0], results[-1]


@contextmanager
def changing_database(change, undo):
    query_column("default", change)
    try:
        yield
    finally:
        query_column("default", undo)


def change_settings(monkeypatch, **changes):
    """Change what the handlers connect with. The test's own connection is open already."""
    for name, value in changes.items():
        monkeypatch.setitem(connections.settings["default"], name, value)


def login_trigger():
    if connection.pg_version < 170000:
        pytest.skip("login triggers need PostgreSQL 17")
    return changing_database(
        """
        CREATE FUNCTION log_in() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
            SET app.tenant = 'a';
            SET statement_timeout = '77s';
            SET ROLE pg_monitor;
        END $$;
        CREATE EVENT TRIGGER log_in ON login EXECUTE FUNCTION log_in()
        """,
        "DROP FUNCTION log_in CASCADE",
    )


LOGIN_STATE = """
    SELECT concat_ws(' ', current_user, current_setting('app.tenant', true),
                     current_setting('statement_timeout'))
"""


@on_postgres
def test_each_job_has_what_a_login_trigger_sets_up(handler_thread):
    with login_trigger():
        assert [run_job(handler_thread, LOGIN_STATE)[1] for _ in range(3)] == [["pg_monitor a 77s"]] * 3


@on_postgres
def test_session_that_predates_a_login_trigger_ends_at_its_next_reset(handler_thread):
    run_job(handler_thread)
    with login_trigger():
        run_job(handler_thread)

        assert run_job(handler_thread, LOGIN_STATE)[1] == ["pg_monitor a 77s"]


@on_postgres
def test_psycopgs_prepared_statement_for_a_temporary_table_does_not_reach_the_next_job(
    handler_thread, monkeypatch
):
    options = {"server_side_binding": True, "prepare_threshold": 0}
    change_settings(monkeypatch, OPTIONS=connection.settings_dict["OPTIONS"] | options)
    read = "SELECT * FROM staging"

    session, first = run_job(handler_thread, "CREATE TEMPORARY TABLE staging AS SELECT 7 AS n", read)
    second = run_job(handler_thread, "CREATE TEMPORARY TABLE staging AS SELECT 'a' AS name, 8 AS n", read)

    assert (first, second) == ([7], (session, ["a"]))


@on_postgres
def test_seed_of_one_job_does_not_decide_the_next_jobs_random_numbers(handler_thread):
    def seed_database_and_python():
        query_column("default", "SELECT setseed(0.5)")
        random.seed(7)

    numbers, state = [], random.getstate()
    for _ in range(3):
        handler_thread.run(seed_database_and_python)
        numbers.extend(run_job(handler_thread, "SELECT random()")[1])
    random.setstate(state)

    assert len(set(numbers)) == 3


@on_postgres
@pytest.mark.parametrize("name", ["'remote', ", ""], ids=["named", "unnamed"])
@pytest.mark.parametrize("is_installed_late", [False, True])
def test_dblink_connection_does_not_reach_the_next_job(handler_thread, name, is_installed_late):
    settings = connection.settings_dict
    login = make_conninfo(
        dbname=settings["NAME"],
        **{key.lower(): settings[key] for key in ("HOST", "PORT", "USER", "PASSWORD")},
    )
    if is_installed_late:
        run_job(handler_thread)
    with changing_database(
        'CREATE SCHEMA "Links"; CREATE EXTENSION dblink SCHEMA "Links"', 'DROP SCHEMA "Links" CASCADE'
    ):
        session, _ = run_job(handler_thread, f'SELECT "Links".dblink_connect({name}$${login}$$)')
        assert (run_job(handler_thread)[0] == session) is not is_installed_late
        outcome = handler_thread.outcome(
            lambda: query_column("default", f'SELECT "Links".dblink_disconnect({name.rstrip(", ")})')
        )

        assert "not available" in outcome.error.message


@on_mysql
@needs_reset
@pytest.mark.parametrize(
    ("change", "probe"),
    [
        ("SET @tenant = 'a'", "SELECT @tenant"),
        ("SET time_zone = '+09:00'", "SELECT @@time_zone"),
        ("SET foreign_key_checks = 0", "SELECT @@foreign_key_checks"),
        ("SET SESSION TRANSACTION READ ONLY", "DELETE FROM app_entry"),
        ("SELECT GET_LOCK('invoices', 0)", "SELECT IS_USED_LOCK('invoices')"),
        ("SELECT LAST_INSERT_ID(7)", "SELECT LAST_INSERT_ID()"),
        ("USE information_schema", "SELECT DATABASE()"),
        ("LOCK TABLES app_entry READ", "SELECT COUNT(*) FROM django_backwave_job"),
        ("CREATE TEMPORARY TABLE app_entry AS SELECT 7", "SELECT COUNT(*) FROM app_entry"),
    ],
)
def test_what_a_job_changes_on_mysql_is_reset_in_the_same_session(handler_thread, change, probe):
    before = run_job(handler_thread, probe)
    run_job(handler_thread, change)

    assert run_job(handler_thread, probe) == before


@on_mysql
@needs_reset
def test_character_set_that_a_job_has_given_mysqlclient_does_not_reach_the_next_job(handler_thread):
    def switch_to_latin1():
        connection.ensure_connection()
        connection.connection.set_character_set("latin1")

    before = run_job(handler_thread, "SELECT HEX('é€')")
    handler_thread.run(switch_to_latin1)

    assert run_job(handler_thread, "SELECT HEX('é€')") == before


@on_mysql
def test_role_that_a_job_has_set_on_mysql_does_not_reach_the_next_job(handler_thread, monkeypatch):
    with connection_limited_user(50) as user:
        role = f"{user.name}_role"
        with changing_database(f"CREATE ROLE {role}", f"DROP ROLE {role}"):
            query_column("default", f"GRANT {role} TO {user.name}")
            change_settings(monkeypatch, USER=user.name, PASSWORD=user.name)
            _, before = run_job(handler_thread, "SELECT CURRENT_ROLE()")
            run_job(handler_thread, f"SET ROLE {role}")

            assert run_job(handler_thread, "SELECT CURRENT_ROLE()")[1] == before


@on_mysql
def test_each_job_has_what_init_connect_sets_up(handler_thread, monkeypatch):
    """The setting is the whole server's, so its statement must be harmless for other tests."""
    [before] = query_column("default", "SELECT QUOTE(@@init_connect)")
    with (
        connection_limited_user(50) as user,
        changing_database(
            "SET GLOBAL init_connect = 'SET @from_login = 7'", f"SET GLOBAL init_connect = {before}"
        ),
    ):
        change_settings(monkeypatch, USER=user.name, PASSWORD=user.name)

        assert [run_job(handler_thread, "SELECT @from_login")[1] for _ in range(3)] == [[7]] * 3


@on_mysql
@needs_reset
def test_reset_on_mysql_logs_in_with_the_rotated_password(handler_thread, monkeypatch):
    with connection_limited_user(50) as user:
        change_settings(monkeypatch, USER=user.name, PASSWORD=user.name)
        session, _ = run_job(handler_thread)
        query_column("default", f"ALTER USER {user.name} IDENTIFIED BY 'rotated'")
        change_settings(monkeypatch, PASSWORD="rotated")

        assert [run_job(handler_thread)[0] for _ in range(2)] == [session] * 2


@on_mysql
@needs_reset
def test_sessions_are_closed_without_further_logins_after_mysql_has_refused_a_reset(
    handler_thread, monkeypatch
):
    monkeypatch.setattr(session_reset, "_refused_at", {})
    with connection_limited_user(50) as user:
        change_settings(monkeypatch, USER=user.name, PASSWORD=user.name)
        first, _ = run_job(handler_thread, f"SET PASSWORD = {mysql_password('rotated')}")
        change_settings(monkeypatch, PASSWORD="rotated")

        assert len({first, *(run_job(handler_thread)[0] for _ in range(2))}) == 3


def mysql_password(text):
    return f"PASSWORD('{text}')" if connection.mysql_is_mariadb else f"'{text}'"
