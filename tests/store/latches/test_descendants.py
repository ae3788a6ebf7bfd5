"""What a requeue and a discard do to the jobs that come after, and what they say of it."""

from datetime import timedelta
from uuid import UUID

import pytest

from django_backwave import JobState, operations
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Action, Job
from django_backwave.operations import RequeueResult
from django_backwave.store.latches import descendants
from django_backwave.store.latches.sweep import LatchSweeper
from django_backwave.store.operate import bulk
from tests.admin.conftest import admin_url, page_messages, staff_client
from tests.admin.forms import confirm_all
from tests.store.latches.support import (
    FATAL,
    enqueue_job,
    enqueue_jobs,
    finish_job,
    job_states,
    sweep,
    virtual_now,
)
from tests.store.races import race_in_rounds

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


def child_cancelled_on_failure(after, **options):
    return enqueue_job(after, if_failed="cancel", **options)


def fail_and_sweep(*jobs):
    for job in jobs:
        finish_job(job, FATAL)
    sweep()


def format_operation_results(done, *jobs):
    return " ".join(done[UUID(job.id)].value if UUID(job.id) in done else "-" for job in jobs)


def test_requeue_restores_descendants_cancelled_by_the_failure():
    parent = enqueue_job()
    child = child_cancelled_on_failure(parent, key="k")
    grandchild = enqueue_job(child)
    both = child_cancelled_on_failure([parent, grandchild])
    clean_up = enqueue_job(both, if_failed="run_anyway")
    fail_and_sweep(parent)
    assert job_states(both, clean_up) == "cancelled ready"

    done = operations.requeue([parent.id], actor="ana")

    assert format_operation_results(done, parent, child, grandchild, both, clean_up) == "requeued " * 4 + "-"
    assert Action.objects.filter(actor="ana", verb="requeue").count() == 4
    fail_and_sweep(parent)
    assert job_states(child, grandchild, both) == "cancelled cancelled cancelled", "if_failed still counts"
    parent.requeue()
    for job in (parent, child, grandchild, both):
        assert job_states(clean_up) == "waiting"
        finish_job(job), sweep()
    assert job_states(clean_up) == "ready"


def test_requeue_skips_manually_cancelled_expired_and_superseded_descendants(clock):
    parent = enqueue_job()
    by_operator, expired = child_cancelled_on_failure(parent), child_cancelled_on_failure(parent, expires=60)
    busy, redone = child_cancelled_on_failure(parent, key="a"), child_cancelled_on_failure(parent, key="b")
    behind = [enqueue_job(each) for each in (by_operator, expired, busy, redone)]
    by_operator.cancel()
    fail_and_sweep(parent)
    again = {"on_conflict": "new_generation"}
    enqueue_job(key="a", queue_name=busy.task.queue_name, **again)
    finish_job(enqueue_job(key="b", queue_name=redone.task.queue_name, **again))
    clock.advance(seconds=61)

    done = operations.requeue([parent.id])

    assert format_operation_results(done, by_operator, expired, busy, redone) == "- - key busy outdated"
    assert set(job_states(by_operator, expired, busy, redone, *behind).split()) == {"cancelled"}


def test_restored_child_keeps_its_due_time_and_expiry():
    child = child_cancelled_on_failure(
        parent := enqueue_job(), run_after=virtual_now() + timedelta(days=7), expires=30 * 86400
    )
    times = Job.objects.filter(pk=child.id).values_list("due_at", "expires_at")
    before = times.get()
    fail_and_sweep(parent)

    parent.requeue()

    assert (job_states(child), times.get()) == ("waiting", before)


def test_child_of_two_failed_parents_is_restored_once_both_are_requeued():
    child = child_cancelled_on_failure([first := enqueue_job(), second := enqueue_job()])
    fail_and_sweep(first, second)

    first.requeue()
    assert job_states(child) == "cancelled"
    finish_job(first), second.requeue(), finish_job(second), sweep()

    assert job_states(child) == "ready"


def test_requeue_matching_restores_a_wide_and_deep_workflow():
    last = enqueue_job(enqueue_jobs(1500, parent := enqueue_job(), if_failed="cancel"))
    for _ in range(30):
        last = enqueue_job(last)
    fail_and_sweep(parent)

    done = operations.requeue_matching(state=JobState.DEAD_LETTERED)

    assert done.counts == {RequeueResult.REQUEUED: 1532}
    assert Job.objects.filter(state=JobState.WAITING).count() == 1531


def test_requeue_during_a_cascading_cancel_restores_the_whole_chain(monkeypatch):
    chain = [enqueue_job()]
    for _ in range(8):
        chain.append(enqueue_job(chain[-1]))
    chain[0].cancel()
    sweeper, cancelled = LatchSweeper(), descendants.cancelled_descendants
    sweeper.sweep(using="default")

    def before_a_sweep(*args, **options):
        found = cancelled(*args, **options)
        sweeper.sweep(using="default")
        return found

    monkeypatch.setattr(descendants, "cancelled_descendants", before_a_sweep)
    chain[0].requeue(), sweep()

    assert job_states(*chain) == "ready" + 8 * " waiting"


@pytest.mark.django_db(transaction=True)
def test_concurrent_requeues_of_two_parents_restore_their_child():
    pairs = [(enqueue_job(), enqueue_job()) for _ in range(8)]
    children = [child_cancelled_on_failure(list(pair), key="k") for pair in pairs]
    fail_and_sweep(*(parent for pair in pairs for parent in pair))

    race_in_rounds(len(pairs), lambda n: pairs[n][0].requeue(), lambda n: pairs[n][1].requeue())

    assert set(job_states(*children).split()) == {"waiting"}


def test_requeue_matching_without_state_restores_children_but_no_other_cancelled_job():
    child, stopped = child_cancelled_on_failure(parent := enqueue_job()), enqueue_job()
    fail_and_sweep(parent)
    stopped.cancel()

    operations.requeue_matching(name="step")
    assert job_states(parent, child, stopped) == "ready waiting cancelled"
    operations.requeue_matching(name="step", state=[JobState.DEAD_LETTERED, JobState.CANCELLED])

    assert job_states(stopped) == "ready"


@pytest.mark.parametrize("state", [[], "cancelled", [4]])
def test_empty_or_invalid_state_filter_raises_type_error(state):
    with pytest.raises(TypeError, match="or a list of them"):
        operations.cancel_matching(name="step", state=state)


@pytest.mark.parametrize(
    "discard",
    [
        lambda job, **said: job.discard(**said),
        lambda job, **said: operations.discard([job.id], **said),
        lambda job, **said: operations.discard_matching(queue=job.task.queue_name, **said),
    ],
    ids=["result", "by id", "by a filter"],
)
def test_discard_with_done_unblocks_the_children(discard):
    parent, other = enqueue_job(), enqueue_job()
    patient, cancelled, of_two = (
        enqueue_job(parent),
        child_cancelled_on_failure(parent),
        enqueue_job([parent, other]),
    )
    grandchild = enqueue_job(cancelled)
    fail_and_sweep(parent)
    with pytest.raises(InvalidJob, match="done must be True, False or None"):
        discard(parent, done="no")

    discard(parent, done=True)
    later = enqueue_job(parent)
    sweep()

    assert job_states(patient, cancelled, later, of_two, grandchild) == "ready ready ready waiting waiting"
    assert Job.objects.get(pk=parent.id).cause.startswith("discarded: done by hand: ")
    assert Action.objects.get().result == "done by hand"


def test_discard_without_done_cancels_the_children():
    child = enqueue_job(parent := enqueue_job())
    fail_and_sweep(parent)

    parent.discard()
    sweep()

    assert job_states(child) == "cancelled"


def test_child_of_two_dead_letters_is_ready_once_both_are_discarded_as_done():
    child = child_cancelled_on_failure([first := enqueue_job(), second := enqueue_job()])
    fail_and_sweep(first, second)

    first.discard(done=True), sweep()
    assert job_states(child) == "cancelled"
    second.discard(done=True), sweep()

    assert job_states(child) == "ready"


class TestInTheAdmin:
    @pytest.fixture
    def root(self):
        return staff_client("root", superuser=True)

    def test_admin_requeue_message_counts_restored_descendants(self, root):
        enqueue_job(child_cancelled_on_failure(parent := enqueue_job()))
        fail_and_sweep(parent)
        form = {"action": "requeue_selected", "_selected_action": [parent.id]}

        assert page_messages(root.post(admin_url("job", "changelist"), form, follow=True)) == [
            "Jobs that had been cancelled because of an earlier one: 2 requeued.",
            "1 requeued",
        ]

    def test_requeue_all_takes_cancelled_jobs_only_if_filtered_by_that_state(self, root):
        child, stopped = child_cancelled_on_failure(parent := enqueue_job()), enqueue_job()
        fail_and_sweep(parent)
        stopped.cancel()
        address = admin_url("job", "matching_requeue")
        assert "<strong>1 job</strong>" in root.get(address).text
        assert "This also requeues 1 job that was cancelled" in root.get(address).text

        page = confirm_all(root, address, follow=True)

        assert page_messages(page) == [
            "Jobs that had been cancelled because of an earlier one: 1 requeued.",
            "1 requeued",
        ]
        assert job_states(parent, child, stopped) == "ready waiting cancelled"
        confirm_all(root, f"{address}?state=cancelled")
        assert job_states(stopped) == "ready"

    @pytest.mark.parametrize(("form", "state"), [({"done": "on"}, "ready"), ({}, "cancelled")])
    def test_admin_discard_done_checkbox_decides_whether_the_child_runs(self, root, form, state):
        child = enqueue_job(parent := enqueue_job())
        fail_and_sweep(parent)
        assert "This also cancels 1 job" in root.get(admin_url("job", "discard", parent.id)).text

        root.post(admin_url("job", "discard", parent.id), form), sweep()

        assert job_states(child) == state

    def test_admin_discard_all_keeps_the_done_flag_between_batches(self, root, monkeypatch, clock):
        monkeypatch.setattr(bulk, "BATCH_SIZE", 1)
        monkeypatch.setattr("django_backwave.admin.jobs.actions.bulk_operations.MAX_BATCHES", 1)
        fail_and_sweep(enqueue_job())
        clock.advance(seconds=1)
        child = enqueue_job(parent := enqueue_job())
        fail_and_sweep(parent)

        page = confirm_all(root, admin_url("job", "matching_discard"), {"done": "on"})
        sweep()

        assert '<input type="checkbox" name="done" checked>' in page.text
        assert job_states(child) == "ready"
