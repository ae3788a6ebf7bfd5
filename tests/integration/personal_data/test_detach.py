"""`delete(detach=True)` takes jobs out of their batches, and frees no other child."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from uuid import UUID

import pytest
from django.db import OperationalError, connection, connections, transaction

from django_backwave import GiveUp, JobState, job, operations
from django_backwave.exceptions import ParentPruned
from django_backwave.models import Job
from django_backwave.monitoring.reads.workflow import Workflow
from django_backwave.operations import DeleteResult
from django_backwave.testing import run_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]


@job
def count_visits(visits):
    return visits


@job
def pack_parcel(): ...


@job(takes_context=True)
def sum_visits(context):
    return sum(each.output for each in context.parents())


def enqueue_counts():
    return [count_in_an_hour(1), count_in_an_hour(10)]


@job(takes_context=True, steps=["counts"])
def wait_for_counts(context):
    return sum(each.output for each in context.wait_for("counts", enqueue_counts))


def count_in_an_hour(visits):
    return count_visits.using(run_after=timedelta(hours=1)).enqueue(visits)


def erase(*results):
    return operations.delete([each.id for each in results], cancel=True, detach=True)


def state_of(result):
    return Job.objects.get(pk=result.id).state


def output_of(result):
    result.refresh()
    return result.output


def test_child_still_waits_for_its_other_parents():
    hers, his = enqueue_counts()
    report = sum_visits.using(after=[hers, his]).enqueue()

    assert erase(hers) == {UUID(hers.id): DeleteResult.DELETED}
    assert state_of(report) == JobState.WAITING

    operations.run_now([his.id])
    run_jobs()
    assert output_of(report) == 10


def test_child_that_waited_only_for_the_deleted_job_runs():
    hers = count_in_an_hour(1)
    report = sum_visits.using(after=[hers, count_visits.enqueue(10)]).enqueue()
    run_jobs()

    erase(hers)
    run_jobs()

    assert output_of(report) == 10


def test_parent_that_has_succeeded_is_deleted_before_its_child_runs():
    hers, his = count_visits.enqueue(1), count_in_an_hour(10)
    report = sum_visits.using(after=[hers, his]).enqueue()
    run_jobs()

    assert erase(hers) == {UUID(hers.id): DeleteResult.DELETED}
    assert [each.id for each in report.parents()] == [his.id]


def test_detached_child_keeps_its_own_due_time():
    hers = count_in_an_hour(1)
    report = sum_visits.using(after=[hers, count_visits.enqueue(10)], run_after=timedelta(days=1)).enqueue()
    run_jobs()

    erase(hers)

    assert run_jobs() == []
    assert state_of(report) == JobState.READY


def test_child_whose_other_parents_have_other_names_is_cancelled():
    hers = count_in_an_hour(1)
    shipment = sum_visits.using(after=[hers, pack_parcel.enqueue()]).enqueue()

    assert erase(hers) == {UUID(hers.id): DeleteResult.NEEDED}
    run_jobs()
    assert state_of(shipment) == JobState.CANCELLED


def test_child_whose_whole_batch_is_deleted_is_cancelled():
    parents = enqueue_counts()
    report = sum_visits.using(after=parents).enqueue()

    erase(*parents)
    run_jobs()

    assert state_of(report) == JobState.CANCELLED


def test_child_is_cancelled_without_the_option():
    hers, his = enqueue_counts()
    report = sum_visits.using(after=[hers, his]).enqueue()

    operations.delete([hers.id], cancel=True)
    run_jobs()

    assert state_of(report) == JobState.CANCELLED


def test_job_keeps_its_parts():
    waiting = wait_for_counts.enqueue()
    run_jobs()
    hers, _ = waiting.parents()

    assert erase(hers) == {UUID(hers.id): DeleteResult.NEEDED}
    assert len(waiting.parents()) == 2


def test_child_that_matches_parents_by_position_gets_an_error():
    hers, his = enqueue_counts()
    report = sum_visits.using(after=[hers, his]).enqueue()

    erase(hers)

    with pytest.raises(ParentPruned, match="no longer at their places"):
        list(report.parents(as_given=True))
    assert report.parents().counts() == {JobState.READY: 1}


def test_detached_children_stay_in_workflows_of_their_own():
    batches = [enqueue_counts(), enqueue_counts()]
    report, _ = (sum_visits.using(after=each).enqueue() for each in batches)

    erase(batches[0][0], batches[1][0])

    workflow = Workflow(UUID(report.id), using="default")
    assert workflow.depths() == {UUID(batches[0][1].id).int: 1, UUID(report.id).int: 2}


def test_copy_of_a_detached_child_lacks_the_same_parents():
    first, second = enqueue_counts()
    report = sum_visits.using(after=[first, second, count_visits.enqueue(100)], key="report").enqueue()
    erase(first, second)
    run_jobs()

    operations.run_again([report.id])

    [run] = run_jobs()
    assert run.result.output == 100
    with pytest.raises(ParentPruned):
        list(run.result.parents(as_given=True))


@job(takes_context=True)
def erase_own_job(context, *, erases):
    if erases:
        operations.delete([context.job_id], cancel=True, detach=True)
        raise GiveUp("The erasure is incomplete.")


def test_calling_job_stays_in_its_batch():
    confirmation = pack_parcel.using(
        after=[erase_own_job.enqueue(erases=each) for each in (True, False)]
    ).enqueue()

    run_jobs(raise_errors=False)

    assert state_of(confirmation) == JobState.WAITING


def test_unfinished_job_stays_in_its_batch_without_cancel():
    hers, his = enqueue_counts()
    report = sum_visits.using(after=[hers, his]).enqueue()

    assert operations.delete([hers.id], detach=True) == {UUID(hers.id): DeleteResult.UNFINISHED}
    assert len(report.parents()) == 2


@job(takes_context=True)
def count_parents_around_an_erasure(context):
    before = context.parents()
    return [len(before), *(each.value for each in erase(before[0]).values()), len(context.parents())]


def test_running_child_keeps_its_parents():
    report = count_parents_around_an_erasure.using(
        after=[count_visits.enqueue(each) for each in (1, 10)]
    ).enqueue()

    run_jobs()

    assert output_of(report) == [2, "needed", 2]


@job(takes_context=True, steps=["counts", "pause"])
def sleep_after_counts(context):
    context.wait_for("counts", lambda: [count_visits.enqueue(1), count_visits.enqueue(10)])
    context.sleep("pause", timedelta(hours=1))


def test_job_keeps_its_parts_after_its_wait():
    waiting = sleep_after_counts.enqueue()
    run_jobs()
    hers, _ = waiting.parents()

    assert erase(hers) == {UUID(hers.id): DeleteResult.NEEDED}


def test_detach_must_be_a_boolean():
    with pytest.raises(TypeError, match="detach must be True or False"):
        operations.delete([], detach="no")


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.django_db(transaction=True)
def test_parent_that_succeeds_after_the_callers_snapshot_leaves_no_child_waiting():
    hers = count_in_an_hour(1)
    report = sum_visits.using(after=[hers, count_visits.enqueue(10)]).enqueue()

    def run_jobs_and_close():
        run_jobs()
        connections.close_all()

    try:
        with transaction.atomic(), connection.cursor() as cursor, ThreadPoolExecutor() as pool:
            cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            Job.objects.count()
            pool.submit(run_jobs_and_close).result()
            erase(hers)
    except OperationalError:  # the server has noticed the conflict
        erase(hers)

    assert state_of(report) == JobState.READY
