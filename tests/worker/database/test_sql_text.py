"""The worker understands each form of statement that the drivers take."""

import json
import random
from contextlib import closing
from functools import partial
from unittest import mock

import pytest
from django.db import connection, connections
from psycopg.sql import SQL, Identifier

from django_backwave import JobState, mistakes
from django_backwave.worker.database import sql_text
from django_backwave.worker.database.sql_text import may_define_custom_variable, split_statements
from django_backwave.worker.running.guards.write_guard import writing_only_to
from tests.app.models import Entry
from tests.support.factories import ready_job
from tests.support.psycopg2_worker import psycopg2_worker
from tests.worker.support import SETTINGS, wait_for_state

postgres, mysql = (partial(pytest.param, marks=pytest.mark.only_on(each)) for each in ("postgres", "mysql"))

#: Pieces of SQL, each with the words that remain of it.
PIECES = {
    "SET": ["SET"],
    ";": [";"],
    "'a;--/*'": ["?"],
    '"it\'s;"': ["?"],
    "-- it's; /*\n": [],
    "/* it's;\n-- */": [],
}
VENDOR_PIECES = {
    "postgresql": {"/* /* ; */ ' */": [], "$a$ $$;' $a$": ["?"], r"E'\';'": ["?"], r"'\'": ["?"], "#": ["#"]},
    "mysql": {"# it's;\n": [], "/*M!100100 USE */": ["USE"], r"'\';'": ["?"], "`;`": ["?"], "1--1": ["1--1"]},
    "sqlite": {"/* /* */": [], r"'\'": ["?"]},
}


@pytest.mark.parametrize("vendor", VENDOR_PIECES)
def test_splitting_random_sql_removes_exactly_the_comments_and_quotes(vendor):
    pieces, generator = PIECES | VENDOR_PIECES[vendor], random.Random(1)
    for _ in range(500):
        chosen = generator.choices(list(pieces), k=8)

        statements = split_statements(" ".join(chosen), vendor)

        assert len(statements) == chosen.count(";") + 1
        assert ";".join(statements).split() == [word for each in chosen for word in pieces[each]]


def test_a_custom_variable_is_found_among_random_comments_and_quotes():
    pieces, generator = PIECES | VENDOR_PIECES["postgresql"], random.Random(2)
    blanks = [" ", *(each for each, words in pieces.items() if not words)]
    for _ in range(500):
        earlier = " ".join(generator.choices(list(pieces), k=3))
        sql = "SELECT {} ;{}SET{}app.tenant = 1".format(earlier, *generator.choices(blanks, k=2))

        assert may_define_custom_variable(sql, None), sql


@pytest.mark.django_db(transaction=True)
@pytest.mark.only_on("postgres", "mysql")
def test_the_values_of_a_bulk_statement_are_not_parsed():
    sql = "SELECT 1 IN (1, 2), 'order #7; paid' /* app='shop' */"
    connection.ensure_connection()  # on MySQL, connecting sets the isolation level, which the guard parses

    with (
        mock.patch.dict(sql_text._TOKENS, clear=True),  # makes any parsing raise
        writing_only_to("default", "shop.job"),
        connection.cursor() as cursor,
    ):
        cursor.execute(sql.encode())
        assert not may_define_custom_variable(sql, None)


@pytest.mark.parametrize("opening", ["'", '"', "/*", "$a$", "--"])
def test_an_unclosed_quote_or_comment_reaches_to_the_end(opening):
    assert len(split_statements(f"SELECT {opening}" + "; /* " * 100_000, "postgresql")) == 1


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("jobs_alias", ["default", "other"])
@pytest.mark.parametrize(
    ("sql", "writes"),
    [
        ("DELETE/**/FROM app_entry", True),
        ("SELECT '; DELETE FROM app_entry'", False),
        postgres(SQL("\nDELETE FROM {}").format(Identifier("app_entry")), True),
        postgres(SQL("SELECT 1 FROM {} FOR ").format(Identifier("app_entry")) + SQL("UPDATE "), False),
        postgres(b"DELETE FROM app_entry", True),
        postgres("SELECT 1; DELETE FROM app_entry", True),
        mysql("# why\nDELETE FROM app_entry", True),
    ],
)
def test_an_unusual_write_outside_an_atomic_job_is_logged_and_runs(caplog, jobs_alias, sql, writes):
    mistakes.logged.clear()
    Entry.objects.create(key="a", value="b")
    outside = connection.copy() if jobs_alias == "default" else connections["default"]

    with writing_only_to(jobs_alias, "shop.job"), closing(outside), outside.cursor() as cursor:
        cursor.execute(sql)

    assert ("kind=outside_transaction" in caplog.text) is writes
    assert Entry.objects.exists() is not writes


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("sql", [postgres(SQL("COMMIT")), mysql("# why\nCOMMIT")])
def test_an_unusual_commit_in_an_atomic_job_is_logged(caplog, sql):
    mistakes.logged.clear()

    with writing_only_to("default", "shop.job"), connection.cursor() as cursor:
        cursor.execute(sql)

    assert "ends its atomic transaction with COMMIT" in caplog.text


@pytest.mark.django_db(transaction=True)
@pytest.mark.only_on("postgres")
@pytest.mark.slow
def test_a_search_path_composed_with_psycopg2_does_not_reach_the_next_job():
    payload = json.dumps({"args": ["\n SET search_path TO {}"], "kwargs": {}})
    jobs = [ready_job(now=None, name="execute-composed", payload=payload) for _ in range(2)]

    with psycopg2_worker(
        "--concurrency=1",
        DJANGO_SETTINGS_MODULE=SETTINGS,
        BACKWAVE_TEST_MODULES="tests.worker.database.composed_sql_handlers",
    ):
        paths = [wait_for_state(each, JobState.SUCCEEDED).output for each in jobs]

    assert "tenant" not in paths


@pytest.mark.django_db(transaction=True)
@pytest.mark.only_on("postgres")
@pytest.mark.slow
def test_session_and_driver_are_reset_with_psycopg2():
    jobs = [ready_job(now=None, name="read-then-change-driver") for _ in range(3)]

    with psycopg2_worker(
        "--concurrency=1",
        DJANGO_SETTINGS_MODULE=SETTINGS,
        BACKWAVE_TEST_MODULES="tests.worker.database.composed_sql_handlers",
    ):
        outputs = [wait_for_state(each, JobState.SUCCEEDED).output for each in jobs]

    assert outputs == [[outputs[0][0], "off"]] * 3
