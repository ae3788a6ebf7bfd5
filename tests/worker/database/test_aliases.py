"""A worker whose own connections have another alias than the project's code: past a pooler, say."""

from __future__ import annotations

import pytest
from django.core.management.base import CommandError
from django.db import connections

from django_backwave.core.states import JobState
from django_backwave.exceptions import NotAtomic
from django_backwave.management.database_check import find_handler_database
from django_backwave.models import Job, Mark, Worker
from django_backwave.worker.running.guards.write_guard import writing_only_to
from tests.app.models import Entry
from tests.support.factories import ready_job
from tests.worker.database_servers import query_column
from tests.worker.support import attempt_history, enqueue, reload_job, run_worker

DIRECT = {"BACKWAVE_TEST_DIRECT": "yes", "BACKWAVE_TEST_MODULES": "tests.worker.alias_handlers"}


def run_draining_worker():
    process = run_worker("--drain", "--database", "direct", **DIRECT)
    assert process.code == 0, str(process)
    assert process.lines_with("action=worker_started", "database=direct")
    assert not process.lines_with("action=other_database")


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("handler", ["write_and_fail_once", "write_and_fail_once_in_block"])
def test_atomic_job_stays_atomic_when_the_worker_uses_another_alias(handler):
    """G7: the first attempt's writes, and what it has enqueued, are rolled back with it."""
    job = ready_job(now=None, name=f"aliases.{handler}", backoff_base=1.0, backoff_cap=1.0, max_attempts=2)
    run_draining_worker()
    assert (attempt_history(job), Entry.objects.count(), Job.objects.count()) == ([(1, "failed")], 0, 1)

    Job.objects.filter(pk=job.pk).update(due_at=job.enqueued_at)
    run_draining_worker()

    assert attempt_history(job) == [(1, "failed"), (2, "succeeded")]
    assert [entry.key for entry in Entry.objects.all()] == ["attempt 2"]
    later = Job.objects.get(name="aliases.do_nothing")
    assert later.job_state is JobState.SUCCEEDED


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_context_once_is_refused_in_a_transaction_on_the_handlers_alias():
    job = ready_job(now=None, name="aliases.use_once_in_transaction")
    run_draining_worker()

    assert reload_job(job).output == "refused"
    assert [(mark.name, mark.result) for mark in Mark.objects.all()] == [("charge", "charged")]


@pytest.fixture
def second_alias():
    """Give a second alias for the jobs' database."""
    connections["second"] = connections["default"].copy("second")
    yield "second"
    connections["second"].close()
    del connections["second"]


@pytest.mark.django_db(transaction=True)
def test_find_handler_database_detects_two_aliases_of_one_database(second_alias):
    assert find_handler_database("default", name="host:1:a") == "default"
    assert find_handler_database(second_alias, name="host:1:a") == "default"
    assert not Worker.objects.exists()


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_find_handler_database_keeps_the_alias_of_a_separate_database():
    assert find_handler_database("other", name="host:1:a") == "other"
    assert not Worker.objects.exists()
    assert not Worker.objects.using("other").exists()


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.only_on("postgres", "mysql")
def test_unreachable_handler_database_raises_command_error(second_alias, settings):
    other = connections["other"]
    connections["other"] = connections["default"].copy("other")
    connections["other"].settings_dict["PORT"] = 1
    settings.BACKWAVE = {"DATABASE": "other"}
    try:
        with pytest.raises(CommandError, match="Handlers use database 'other', which cannot be reached: "):
            find_handler_database(second_alias, name="host:1:a")
    finally:
        connections["other"] = other


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_worker_warns_if_jobs_are_enqueued_to_another_database():
    process = run_worker("--drain", "--database", "other")

    assert process.code == 0, str(process)
    assert process.lines_with("WARNING", "action=other_database", "database=other", "enqueued_to=default")


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_atomic_job_on_a_shard_fails_if_it_writes_to_another_database():
    *astray, child, explicit = (
        ready_job(now=None, name=f"aliases.{handler}", using="other", max_attempts=1)
        for handler in (
            "write_and_fail_once",
            "write_and_fail_once_in_block",
            "ignore_failed_write",
            "enqueue_child",
            "write_to_other_database",
        )
    )

    run_worker("--drain", "--database", "other", "--concurrency", "1", **DIRECT)

    for job in astray:
        assert "is in database 'other', but its handler writes to 'default'" in reload_job(job).cause
    assert {reload_job(job).job_state for job in (*astray, child)} == {JobState.DEAD_LETTERED}
    assert (Entry.objects.count(), Job.objects.count()) == (0, 0)
    assert attempt_history(explicit) == [(1, "succeeded")]
    assert Entry.objects.using("other").get().key == "beside 0"


@pytest.mark.slow
@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_shard_aware_router_keeps_writes_and_enqueues_on_the_shard():
    enqueue("write_and_enqueue", "order", using="other")

    process = run_worker("--drain", DJANGO_SETTINGS_MODULE="tests.worker.sharded_settings", SHARD="other")

    assert not process.lines_with("action=other_database")
    assert Job.objects.using("other").get(name__endswith="entry_exists").output is True
    assert (Entry.objects.count(), Job.objects.count()) == (0, 0)


@pytest.mark.django_db
@pytest.mark.filterwarnings("ignore:shop.job writes to 'default', but its atomic")
@pytest.mark.parametrize("start", ["", "\n ", "/* why */ ", "-- why\n", "WITH one AS (SELECT 1) "])
def test_write_detection_handles_leading_whitespace_comments_and_ctes(start):
    with writing_only_to("other", "shop.job"):
        assert query_column("default", f"{start}SELECT 'update it'") == ["update it"]
    with pytest.raises(NotAtomic), writing_only_to("other", "shop.job"):
        query_column("default", f"{start}delete from app_entry")  # noqa: S608
