"""Real workers repeat no finished work because the database refuses their record of it."""

import json
from functools import partial
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connection, connections
from django.utils import timezone

from django_backwave import operations
from django_backwave.core.states import UNFINISHED, JobState
from django_backwave.management import database_check
from django_backwave.models import Attempt, Job, Mark, Tag
from django_backwave.monitoring.doctor.results import CheckLimits, Severity
from django_backwave.monitoring.doctor.run_checks import CheckGroup, run_check_group
from django_backwave.monitoring.doctor.server import check_id_counters
from tests.support.factories import ready_job
from tests.support.processes import read_journal, wait_until
from tests.worker.database_servers import query_column
from tests.worker.support import run_worker, worker

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.slow,
    pytest.mark.repeat_on("postgres", "mysql"),
]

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
    dead = rows["give_up_with_text"]
    assert (dead.job_state, dead.cause) == (JobState.DEAD_LETTERED, r"GiveUp: caf\xe9, 5 \u20ac \U0001f389")
    assert Attempt.objects.using(using).count() == len(names)


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.parametrize("name", ["tag_and_return_emoji", "tag_and_return_emoji_atomically"])
def test_tag_is_escaped_only_if_the_charset_lacks_its_own_characters(database_without_emoji, tmp_path, name):
    using, environment = database_without_emoji
    stored_by_tag = {"café": "café"}
    if connection.vendor == "postgresql":  # MySQL refuses no tag, because it inserts them with IGNORE
        stored_by_tag["🎉"] = r"\U0001f389"
    for tag in stored_by_tag:
        enqueue(name, tmp_path / "journal", list(map(ord, tag)), using)

    assert drain(**environment).code == 0

    assert {job.output for job in Job.objects.using(using)} == {"🎉"}
    assert {tag.value for tag in Tag.objects.using(using)} == set(stored_by_tag.values())


@pytest.mark.only_on("postgres", "mysql")
def test_searches_find_a_tag_and_an_error_class_that_were_escaped_beside_an_emoji(database_without_emoji):
    using, environment = database_without_emoji
    ready_job(now=None, using=using, name=f"{HANDLERS}.tag_twice_and_fail_with_emoji")
    assert drain(**environment).code == 0

    matched = operations.requeue_matching(tag=("customer", "Müller"), error="ZahlungUngültig", using=using)

    assert matched.counts == {operations.RequeueResult.REQUEUED: 1}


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
    old = ready_job(state=JobState.CANCELLED, finished_at=timezone.now())
    [taken] = query_column("default", f"SELECT nextval(pg_get_serial_sequence('{table}', 'id'))")
    Attempt.objects.bulk_create(
        Attempt(pk=taken + n, job=old, number=n, finished_at=old.due_at, outcome="released")
        for n in range(1, 51)
    )


@pytest.mark.only_on("postgres")
@pytest.mark.usefixtures("lagging_attempt_counter")
def test_worker_refuses_to_start_while_an_id_counter_is_behind(tmp_path):
    job = enqueue("return_text", tmp_path / "journal", [65])

    process = drain()

    assert process.code == 1
    assert process.lines_with("CommandError", Attempt._meta.db_table, "sqlsequencereset")
    assert Job.objects.get(pk=job.pk).attempt == 0


@pytest.mark.only_on("postgres")
def test_attempt_ids_that_collide_in_a_running_worker_keep_the_outcomes(tmp_path, request):
    names = ["return_text", "return_text_atomically", "give_up_with_text"]

    with worker(BACKWAVE_TEST_MODULES=HANDLERS) as process:
        process.wait_for("action=worker_started")
        request.getfixturevalue("lagging_attempt_counter")
        jobs = [enqueue(name, tmp_path / "journal", [65]) for name in names]
        wait_until(lambda: len(process.lines_with("action=record_refused")) >= 3)
        wait_until(lambda: not Job.objects.filter(state__in=UNFINISHED).exists())

    assert sorted(read_journal(tmp_path / "journal")) == sorted(names)
    states = [Job.objects.get(pk=job.pk).job_state for job in jobs]
    assert states == [JobState.SUCCEEDED, JobState.SUCCEEDED, JobState.DEAD_LETTERED]
    assert len(process.lines_with("action=record_refused", "left_out=history", "duplicate key")) == 3


@pytest.mark.only_on("postgres")
@pytest.mark.usefixtures("lagging_attempt_counter")
def test_the_advised_command_repairs_the_counters():
    [finding] = check_id_counters(using="default")
    command = finding.remedy.partition("manage.py ")[2].split()

    with connection.cursor() as cursor:
        cursor.execute(call_command(*command, stdout=StringIO(), no_color=True))

    assert list(check_id_counters(using="default")) == []
    assert drain().code == 0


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
    database_check._refuse_lagging_id_counters("default")

    assert result.severity is Severity.UNAVAILABLE
    assert "SELECT" in result.remedy
    assert caplog.messages == []


@pytest.mark.only_on("postgres")
@pytest.mark.usefixtures("lagging_attempt_counter")
def test_readable_counter_that_is_behind_is_an_error_beside_unreadable_ones(reader):
    [counter] = query_column("default", f"SELECT pg_get_serial_sequence('{Attempt._meta.db_table}', 'id')")
    query_column("default", f"GRANT SELECT ON SEQUENCE {counter} TO {reader}")

    assert run_counter_check_as(reader).severity is Severity.ERROR
