"""Personal data in the copies of jobs that an outbox keeps."""

import pytest
from django.db import transaction

from django_backwave import operations
from django_backwave.amqp import publish
from django_backwave.exceptions import ForeignTransaction
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from django_backwave.operations import DeleteResult
from django_backwave.testing import run_jobs
from tests.integration.personal_data.support import MARKER, NEW_KEY, columns_with_marker, use_keys

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture(autouse=True)
def watched_outbox(jobs, settings):
    settings.BACKWAVE |= {"OTHER_DATABASES": ["other"]}


@pytest.mark.parametrize("is_delivered", [True, False])
def test_job_is_found_and_deleted_with_its_delivery(jobs, is_delivered):
    task = jobs.record_arguments.using(outbox="other")
    task.using(key=MARKER).enqueue(MARKER)
    task.using(tags=[MARKER]).enqueue()
    task.enqueue("ben")
    if is_delivered:
        run_jobs(database="other")

    results = operations.delete(operations.find(MARKER, tag=MARKER), cancel=True)

    assert list(results.values()) == [DeleteResult.DELETED] * 2
    run_jobs(database="other")
    run_jobs()
    assert jobs.seen == [("ben",)]
    assert columns_with_marker() == columns_with_marker("other") == set()


def test_parent_stays_for_a_child_that_is_still_in_the_outbox(jobs):
    parent = jobs.record_arguments.enqueue()
    run_jobs()
    child = jobs.record_arguments.using(outbox="other", after=parent).enqueue()

    assert operations.delete([parent.id])[parent.id] is DeleteResult.NEEDED
    assert operations.delete([parent.id, child.id], cancel=True)[parent.id] is DeleteResult.DELETED


def test_parent_in_the_outbox_is_not_detached_from_its_child(jobs):
    task = jobs.record_arguments.using(outbox="other")
    parents = [task.enqueue(MARKER), task.enqueue("ben")]
    task.using(after=parents).enqueue()

    assert operations.delete([parents[0].id], cancel=True, detach=True)[parents[0].id] is DeleteResult.NEEDED


def test_nothing_is_deleted_if_one_database_is_outside_the_transaction(jobs):
    ids = [
        jobs.record_arguments.enqueue(MARKER).id,
        jobs.record_arguments.using(outbox="other").enqueue(MARKER).id,
    ]

    with transaction.atomic(using="other"), pytest.raises(ForeignTransaction):
        operations.delete(ids, cancel=True)

    assert len(operations.find(MARKER)) == 2


def test_secret_is_encrypted_in_both_databases(jobs):
    jobs.connect.using(outbox="other").enqueue(7, MARKER)
    run_jobs(database="other")
    run_jobs()

    assert jobs.seen == [MARKER]
    assert columns_with_marker() == columns_with_marker("other") == set()


def test_parent_that_a_key_has_merged_stays_for_a_child_in_the_outbox(jobs):
    existing = jobs.record_arguments.using(key="k").enqueue("parent")
    merged = jobs.record_arguments.using(key="k", outbox="other").enqueue("parent")
    run_jobs(database="other")
    run_jobs()
    jobs.record_arguments.using(outbox="other", after=merged).enqueue("child")

    results = operations.delete([existing.id])
    run_jobs(database="other")
    run_jobs()

    assert results[existing.id] is DeleteResult.NEEDED
    assert jobs.seen == [("parent",), ("child",)]


def test_message_that_was_published_in_the_other_database_is_found():
    publish("users", "changed", {"email": MARKER}, using="other")

    assert list(operations.delete(operations.find(MARKER), cancel=True).values()) == [DeleteResult.DELETED]
    assert columns_with_marker("other") == set()


def test_doctor_counts_the_secrets_that_wait_in_the_outbox(jobs, settings):
    jobs.connect.using(outbox="other").enqueue(7, MARKER)
    use_keys(settings, NEW_KEY)

    results = {each.check: each for each in run_all_checks(known=[], using="default", others=["other"])}

    assert "a secret of 1 unfinished job" in results["missing-keys"].text
