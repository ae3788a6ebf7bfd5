"""A copy waits for the parents that can still succeed. It is refused if one that it needs has failed."""

from dataclasses import replace
from uuid import UUID

import pytest

from django_backwave import GiveUp, JobState, job, operations
from django_backwave.exceptions import ParentPruned
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.admin.conftest import admin_url
from tests.admin.forms import submit_enqueue_form

pytestmark = pytest.mark.django_db

declined = []


@job(key="charge:{order}", unique_for="unfinished")
def charge(order):
    if order in declined:
        raise GiveUp
    return order


@job(key="receipt:{order}", unique_for="unfinished")
def receipt(order): ...


@job(key="report", unique_for="unfinished", takes_context=True)
def report(context):
    return [parent.id for parent in context.parents(as_given=True)]


@pytest.fixture(autouse=True)
def clear_declined_charges():
    declined.clear()


def run_again(*results):
    """Return the ids of the copies, which must all be enqueued."""
    answers = operations.run_again([each.id for each in results])
    assert {each.result.name for each in answers.values()} == {"ENQUEUED"}
    return [str(answers[UUID(each.id)].job_id) for each in results]


@pytest.fixture(params=["run again", "the admin's copy"])
def copy_job(request):
    """A function that copies a job, and returns the copy's result."""

    def copied(result):
        if request.param == "run again":
            run_again(result)
        else:
            submit_enqueue_form(request.getfixturevalue("superuser"), admin_url("job", "enqueue", result.id))
        new = Job.objects.get(key=result.key, generation=result.generation + 1)
        return result.task.get_result(str(new.pk))

    return copied


def run_and_get_succeeded_ids():
    return [run.result.id for run in run_jobs() if run.outcome == "succeeded"]


def delete_job(result):
    Job.objects.filter(pk=result.id).delete()


class TestAPrunedParent:
    def test_copy_succeeds_if_its_handler_does_not_read_the_pruned_parent(self, copy_job):
        paid = charge.enqueue(1)
        sent = receipt.using(after=paid).enqueue(1)
        run_jobs()
        delete_job(paid)

        for _ in range(2):  # the copy of a copy too
            sent = copy_job(sent)

            assert run_and_get_succeeded_ids() == [sent.id]
            assert sent.parents().counts() == {JobState.SUCCEEDED: 1}

    def test_copy_raises_parent_pruned_if_its_handler_reads_the_pruned_parent(self, copy_job):
        paid = [charge.enqueue(order) for order in (1, 2)]
        old = report.using(after=paid).enqueue()
        run_jobs()
        delete_job(paid[0])

        copy_job(old)

        with pytest.raises(ParentPruned, match=paid[0].id):
            run_jobs()

    def test_copy_with_a_pruned_parent_still_waits_for_its_other_parent(self, copy_job):
        paid, slow = charge.enqueue(1), charge.using(queue_name="slow").enqueue(2)
        old = receipt.using(after=[paid, slow]).enqueue(1)
        run_jobs(queue="default")
        old.cancel()
        delete_job(paid)

        new = copy_job(old)

        assert run_jobs(queue="default") == []
        assert run_and_get_succeeded_ids() == [slow.id, new.id]


def child_of_a_failure(end, if_failed, *, is_pruned):
    """Return a receipt that has ended after its charge has failed in the given way."""
    declined.append(1)
    parent = charge.enqueue(1)
    child = receipt.using(after=parent, if_failed=if_failed).enqueue(1)
    if end == "cancel":
        parent.cancel()
    run_jobs()
    if end == "discard":
        parent.discard(done=False)
        run_jobs()
    if is_pruned:
        delete_job(parent)
    return child


@pytest.mark.parametrize("is_pruned", [False, True])
class TestAParentThatHasNotSucceeded:
    cancelling = pytest.mark.parametrize(
        ("end", "if_failed"), [("cancel", "wait"), ("discard", "wait"), ("dead letter", "cancel")]
    )

    @cancelling
    def test_run_again_refuses_a_child_cancelled_by_its_failed_parent(self, end, if_failed, is_pruned):
        """A script that repeats yesterday's receipts must send none for a declined charge."""
        unpaid = child_of_a_failure(end, if_failed, is_pruned=is_pruned)
        paid = receipt.using(after=charge.enqueue(2)).enqueue(2)
        run_jobs()

        answers = operations.run_again([unpaid.id, paid.id])

        assert run_and_get_succeeded_ids() == [str(answers[paid.id].job_id)]
        assert answers[unpaid.id].result is operations.RunAgainResult.PARENT_GONE

    @cancelling
    def test_copy_form_refuses_a_child_cancelled_by_its_failed_parent(
        self, superuser, end, if_failed, is_pruned
    ):
        old = child_of_a_failure(end, if_failed, is_pruned=is_pruned)

        page = superuser.get(admin_url("job", "enqueue", old.id))

        assert "a job that it came after has not succeeded" in page.text
        assert "form" not in page.context

    def test_copy_of_a_run_anyway_child_runs_despite_a_cancelled_parent(self, copy_job, is_pruned):
        new = copy_job(child_of_a_failure("cancel", "run_anyway", is_pruned=is_pruned))

        assert run_and_get_succeeded_ids() == [new.id]

    def test_copy_of_a_child_started_by_run_now_runs_despite_a_cancelled_parent(self, copy_job, is_pruned):
        parent = charge.using(queue_name="slow").enqueue(1)
        old = receipt.using(after=parent).enqueue(1)
        operations.run_now([old.id])
        parent.cancel()
        run_jobs()
        if is_pruned:
            delete_job(parent)

        new = copy_job(old)

        assert run_and_get_succeeded_ids() == [new.id]


def test_run_again_refuses_all_descendants_of_a_cancelled_parent(superuser):
    parent = charge.enqueue(1)
    child = receipt.using(after=parent).enqueue(1)
    grandchild = receipt.using(after=child).enqueue(2)
    parent.cancel()
    run_jobs()

    answers = operations.run_again([child.id, grandchild.id])
    page = superuser.post(admin_url("job", "run_again", child.id), {"confirmed": "1"}, follow=True)

    assert [each.result.name for each in answers.values()] == ["PARENT_GONE"] * 2
    assert "Nothing was changed: a job that it came after has not succeeded" in page.text
    assert run_jobs() == []


def test_a_copy_waits_for_the_requeue_of_a_dead_letter(copy_job):
    declined.append(1)
    parent = charge.enqueue(1)
    old = receipt.using(after=parent).enqueue(1)
    run_jobs()
    old.cancel()

    new = copy_job(old)
    assert run_jobs() == []

    declined.clear()
    parent.requeue()
    assert run_and_get_succeeded_ids() == [parent.id, new.id]


def test_copy_form_refuses_a_job_whose_parent_was_cancelled(superuser):
    parent = charge.enqueue(1)
    address = admin_url("job", "enqueue", receipt.using(after=parent).enqueue(1).id)
    assert "has not succeeded" not in superuser.get(address).text
    parent.cancel()
    run_jobs()

    assert "has not succeeded" in superuser.get(address).text
    assert "has not succeeded" in superuser.post(address, {"token": parent.id}).text
    assert Job.objects.count() == 2


@pytest.mark.parametrize(
    "repair",
    [lambda parent: parent.requeue(), lambda parent: parent.discard(done=True)],
    ids=["requeue", "discard as done"],
)
def test_a_job_can_be_copied_once_its_failed_parent_is_dealt_with(copy_job, repair):
    declined.append(1)
    parent = charge.enqueue(1)
    old = receipt.using(after=parent, if_failed="cancel").enqueue(1)
    run_jobs()
    declined.clear()
    repair(parent)
    run_jobs()

    new = copy_job(old)

    assert run_and_get_succeeded_ids() == [new.id]


class TestAWorkflowThatIsRunAgain:
    def test_each_copy_has_the_copies_of_its_parents_in_their_order(self):
        first = charge.enqueue(1)
        second, left_out = receipt.using(after=first).enqueue(1), charge.enqueue(2)
        last = report.using(after=[second, left_out, first], priority=9).enqueue()
        run_jobs()

        last_copy, second_copy, first_copy = run_again(last, second, first)

        assert run_and_get_succeeded_ids() == [first_copy, second_copy, last_copy]
        assert report.get_result(last_copy).output == [second_copy, left_out.id, first_copy]

    def test_run_again_runs_the_parent_first_even_if_the_child_has_a_lower_id(self):
        early = receipt.prepare(1)
        parent = charge.enqueue(1)
        late = receipt.using(after=parent).prepare(1)
        child = replace(late, job=late.job._replace(id=early.job.id)).enqueue()
        run_jobs()

        copies = run_again(parent, child)

        assert run_and_get_succeeded_ids() == copies

    @pytest.mark.parametrize("was_cancelled", [False, True])
    def test_the_childs_copy_does_not_run_if_the_parents_copy_fails(self, was_cancelled):
        parent = charge.enqueue(1)
        child = receipt.using(after=parent).enqueue(1)
        if was_cancelled:
            parent.cancel()
        run_jobs()
        declined.append(1)

        _, child_copy = run_again(parent, child)

        assert run_and_get_succeeded_ids() == []
        assert receipt.get_result(child_copy).state is JobState.WAITING
