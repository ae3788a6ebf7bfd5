"""Real workers repeat no finished work because the database refuses their record of it."""

import json
from functools import partial
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connection, connections

from django_backwave.core.states import JobState
from django_backwave.management import database_check
from django_backwave.models import Attempt, Job, Mark
from django_backwave.monitoring.doctor.results import CheckLimits, Severity
from django_backwave.monitoring.doctor.run_checks import CheckGroup, run_check_group
from django_backwave.monitoring.doctor.server import check_id_counters
from tests.support.factories import ready_job
from tests.support.processes import read_journal
from tests.worker.database_servers import query_column
from tests.worker.support import run_worker

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.process]

HANDLERS = "tests.worker.refused_record_handlers"

HANDLERS_THAT_RETURN_TEXT = [
    "return_text",
    "return_text_atomically",
    "return_text_from_atomic_block",
    "return_text_from_step",
    "return_text_from_atomic_step",
    "return_text_from_once",
]


def enqueue(handler, journal, argument, using="default"):
    payload = json.dumps({"args": [str(journal), argument], "kwargs": {}})
    return ready_job(now=None, using=using, name=f"{HANDLERS}.{handler}", payload=payload)


def drain(**environment):
    return run_worker("--drain", BACKWAVE_TEST_MODULES=HANDLERS, **environment)


@pytest.fixture
def database_without_emoji():
    """Give an alias for the test, and the environment of a worker whose database refuses emoji."""
    if connection.vendor == "mysql":
        yield "default", {"BACKWAVE_TEST_OPTIONS": json.dumps({"charset": "utf8"})}
        return
    name = f"{connection.settings_dict['NAME']}_latin1"
    query_column("default", f"CREATE DATABASE {name} TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'")
    connections["latin1"] = latin1 = connection.copy("latin1")
    latin1.settings_dict["NAME"] = name
    try:
        call_command("migrate", "django_backwave", database="latin1", verbosity=0)
        yield "latin1", {"BACKWAVE_TEST_DATABASE_NAME": name}
    finally:
        latin1.close()
        del connections["latin1"]
        query_column("default", f"DROP DATABASE {name} WITH (FORCE)")


@pytest.mark.only_on("postgres", "mysql")
def test_text_that_the_charset_lacks_is_escaped_and_no_handler_runs_twice(database_without_emoji, tmp_path):
    using, environment = database_without_emoji
    text, journal = "café, 5 € 🎉", tmp_path / "journal"
    names = [*HANDLERS_THAT_RETURN_TEXT, "give_up_with_text", "catch_step_that_gives_up_with_text"]
    jobs = {name: enqueue(name, journal, list(map(ord, text)), using) for name in names}

    assert drain(**environment).code == 0

    assert sorted(read_journal(journal)) == sorted(names)
    rows = {name: Job.objects.using(using).get(pk=job.pk) for name, job in jobs.items()}
    for name in HANDLERS_THAT_RETURN_TEXT:
        assert (name, rows[name].job_state, rows[name].output) == (name, JobState.SUCCEEDED, {"text": text})
    results = Mark.objects.using(using).filter(error=None).values_list("result", flat=True)
    assert list(results) == [text] * 3
    assert rows["catch_step_that_gives_up_with_text"].output == "caught"
    readable = "café, 5 € " if connection.vendor == "mysql" else r"caf\xe9, 5 \u20ac "
    dead = rows["give_up_with_text"]
    assert (dead.job_state, dead.cause) == (JobState.DEAD_LETTERED, rf"GiveUp: {readable}\U0001f389")
    assert Attempt.objects.using(using).count() == len(names)


def test_nul_and_lone_surrogates_are_stored_in_outputs_and_results(tmp_path):
    text, journal = "page\0one, report-\udcff.pdf", tmp_path / "journal"
    for name in HANDLERS_THAT_RETURN_TEXT:
        enqueue(name, journal, list(map(ord, text)))

    assert drain().code == 0

    assert sorted(read_journal(journal)) == sorted(HANDLERS_THAT_RETURN_TEXT)
    assert [job.output for job in Job.objects.all()] == [{"text": text}] * len(HANDLERS_THAT_RETURN_TEXT)
    assert [mark.result for mark in Mark.objects.all()] == [text] * 3


@pytest.mark.only_on("mysql")
@pytest.mark.parametrize("name", ["return_long_text", "record_long_text_once"])
def test_result_above_the_servers_packet_size_is_dead_lettered_without_a_retry(name, tmp_path):
    [max_bytes] = query_column("default", "SELECT @@max_allowed_packet")
    # Each quote takes two bytes in JSON, and four in SQL.
    job = enqueue(name, tmp_path / "journal", max_bytes // 4)

    worker = drain(BACKWAVE_TEST_MAX_OUTPUT=str(max_bytes))

    job.refresh_from_db()
    assert (job.job_state, job.failures) == (JobState.DEAD_LETTERED, 1)
    assert "max_allowed_packet" in Attempt.objects.get().message
    assert not worker.lines_with("action=database_trouble")


@pytest.fixture
def lagging_attempt_counter():
    """Make the next 50 ids of ``Attempt`` collide, as after a copy of the rows to a new server."""
    table = Attempt._meta.db_table
    old = ready_job()
    Job.objects.filter(pk=old.pk).update(state=JobState.CANCELLED.value, finished_at=old.due_at)
    [taken] = query_column("default", f"SELECT nextval(pg_get_serial_sequence('{table}', 'id'))")
    Attempt.objects.bulk_create(
        Attempt(pk=taken + n, job=old, number=n, finished_at=old.due_at, outcome="released")
        for n in range(1, 51)
    )


@pytest.mark.only_on("postgres")
@pytest.mark.usefixtures("lagging_attempt_counter")
def test_colliding_attempt_ids_keep_the_outcomes_and_name_the_counter(tmp_path):
    names = ["return_text", "return_text_atomically", "give_up_with_text"]
    jobs = [enqueue(name, tmp_path / "journal", [65]) for name in names]

    worker = drain()

    assert sorted(read_journal(tmp_path / "journal")) == sorted(names)
    states = [Job.objects.get(pk=job.pk).job_state for job in jobs]
    assert states == [JobState.SUCCEEDED, JobState.SUCCEEDED, JobState.DEAD_LETTERED]
    assert len(worker.lines_with("action=record_refused", "left_out=history", "duplicate key")) == 3
    assert worker.lines_with("action=id_counters_behind", Attempt._meta.db_table, "sqlsequencereset")


@pytest.mark.only_on("postgres")
@pytest.mark.usefixtures("lagging_attempt_counter")
def test_the_advised_command_repairs_the_counters():
    [finding] = check_id_counters(using="default")
    command = finding.remedy.partition("manage.py ")[2].split()

    with connection.cursor() as cursor:
        cursor.execute(call_command(*command, stdout=StringIO(), no_color=True))

    assert list(check_id_counters(using="default")) == []
    assert not drain().lines_with("action=id_counters_behind")


@pytest.fixture
def reader():
    """The name of a role that may read the tables, but not their counters."""
    role = f"{connection.settings_dict['NAME']}_reader"
    query_column("default", f"CREATE ROLE {role}; GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}")
    yield role
    query_column("default", f"RESET ROLE; DROP OWNED BY {role}; DROP ROLE {role}")


def run_counter_check_as(role):
    query_column("default", f"SET ROLE {role}")
    group = CheckGroup(("id-counters",), partial(check_id_counters, using="default"))
    [result] = run_check_group(group, CheckLimits(), "default")
    return result


@pytest.mark.only_on("postgres")
@pytest.mark.usefixtures("lagging_attempt_counter")
def test_unreadable_counters_make_the_check_unavailable_and_keep_a_workers_start_silent(reader, caplog):
    result = run_counter_check_as(reader)
    database_check._log_lagging_id_counters("default")

    assert result.severity is Severity.UNAVAILABLE
    assert "SELECT" in result.remedy
    assert caplog.messages == []


@pytest.mark.only_on("postgres")
@pytest.mark.usefixtures("lagging_attempt_counter")
def test_readable_counter_that_is_behind_is_an_error_beside_unreadable_ones(reader):
    [counter] = query_column("default", f"SELECT pg_get_serial_sequence('{Attempt._meta.db_table}', 'id')")
    query_column("default", f"GRANT SELECT ON SEQUENCE {counter} TO {reader}")

    assert run_counter_check_as(reader).severity is Severity.ERROR
