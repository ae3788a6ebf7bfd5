"""A confirmation and its answer name what really becomes of the chosen jobs and of the jobs around them."""

from datetime import timedelta
from uuid import UUID

import pytest
from django.contrib.admin.models import LogEntry

from django_backwave import operations
from django_backwave.admin import JobAdmin
from django_backwave.admin.jobs.actions import bulk_operations
from django_backwave.models import Action, Job
from django_backwave.store.operate import bulk
from tests.admin.conftest import admin_url, page_messages
from tests.admin.forms import confirm_all, form_data
from tests.features.steps.parts.support import run_only_the_workflow, start_waiting
from tests.features.steps.support import DAY, plain_workflow  # noqa: F401
from tests.store.latches.support import FATAL, enqueue_job, finish_job, job_states, start_job, sweep

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock"), pytest.mark.repeat_on("postgres")]

JOBS = admin_url("job", "changelist")
KEYED = {"queue_name": "mail", "unique_for": "unfinished"}


@pytest.fixture
def workflow(plain_workflow):  # noqa: F811
    return plain_workflow


def all_in_queue_of(job, verb, query=""):
    return f"{admin_url('job', f'matching_{verb}')}?queue={job.task.queue_name}{query}"


def press(client, verb, job, form=None):
    return client.post(admin_url("job", verb, job.id), form, follow=True)


def audit_entries(job):
    entries = Action.objects.filter(job_id=job.id).order_by("pk")
    return [(entry.actor.split()[0], entry.result) for entry in entries]


def fail(job):
    finish_job(job, FATAL)
    sweep()


class TestCancel:
    def test_cancel_all_of_parts_names_the_dead_letter_and_what_follows_it(self, superuser, workflow):
        start_waiting(workflow, 3)
        child, patient = enqueue_job(workflow.result, if_failed="cancel"), enqueue_job(workflow.result)
        address = admin_url("job", "matching_cancel") + "?state=ready"

        page = superuser.get(address)
        done = superuser.post(address, form_data(page), follow=True)
        sweep()
        run_only_the_workflow(workflow)

        warning = page.context["warning"]
        assert warning.startswith("1 job loses a part that it waits for. Unless its handler catches that")
        assert warning.endswith("After such a dead letter, 1 more job is cancelled or runs without it.")
        assert page_messages(done) == [warning, "3 cancelled"]
        assert job_states(workflow.result, child, patient) == "dead-lettered cancelled waiting"

    def test_job_that_is_cancelled_with_its_parts_is_not_named_as_a_dead_letter(self, superuser, workflow):
        start_waiting(workflow, 3)

        assert superuser.get(admin_url("job", "matching_cancel")).context["warning"] == ""

    def test_answer_counts_children_that_were_enqueued_after_the_count(self, superuser):
        address = all_in_queue_of(parent := enqueue_job(), "cancel")
        page = superuser.get(address)
        grandchild = enqueue_job(child := enqueue_job(parent))

        done = superuser.post(address, form_data(page), follow=True)
        sweep()

        assert page_messages(done) == ["This also cancels 2 jobs that come next.", "1 cancelled"]
        assert job_states(child, grandchild) == "cancelled cancelled"

    def test_answer_omits_the_children_of_a_job_that_has_left_the_selection(self, superuser):
        moves = enqueue_job(queue_name="mail")
        enqueue_job(moves), enqueue_job(queue_name="mail")
        address = all_in_queue_of(moves, "cancel")
        page = superuser.get(address)
        operations.change([moves.id], queue="other")

        done = superuser.post(address, form_data(page), follow=True)

        assert page_messages(done) == ["1 cancelled, 1 left alone because it no longer matches"]

    def test_cancel_names_the_jobs_that_it_lets_run(self, superuser):
        first, second, third = (enqueue_job(sequence="account:7") for _ in range(3))
        anyway = enqueue_job(second, if_failed="run_anyway")

        done = press(superuser, "cancel", second)
        finish_job(first)
        sweep()

        assert page_messages(done)[0] == (
            "1 job that comes next stops waiting for that work, and can run without it. "
            "1 later job of a sequence moves up, and can run without that work."
        )
        assert job_states(third, anyway) == "ready ready"

    def test_cancel_of_the_last_job_of_a_sequence_names_no_other(self, superuser):
        *_, last = (enqueue_job(sequence="account:7") for _ in range(3))

        assert len(page_messages(press(superuser, "cancel", last))) == 1

    def test_cancel_of_a_running_job_does_not_promise_to_cancel_its_child(self, superuser):
        enqueue_job(parent := enqueue_job())
        start_job(parent)

        assert (
            "If a running job succeeds before it stops"
            in page_messages(press(superuser, "cancel", parent))[0]
        )


class TestChildCancelledThroughItsParent:
    @pytest.mark.parametrize("verb", ["cancel", "discard"])
    def test_descendants_get_an_audit_entry_with_the_operator(self, superuser, verb):
        grandchild = enqueue_job(child := enqueue_job(parent := enqueue_job()))
        cancelled_before = enqueue_job(parent)
        cancelled_before.cancel()
        if verb == "discard":
            fail(parent)

        press(superuser, verb, parent)
        sweep()

        assert audit_entries(child) == audit_entries(grandchild) == [("root", "cancelled through a parent")]
        assert audit_entries(cancelled_before) == []

    def test_operator_is_not_blamed_for_a_later_cancel_by_the_application(self, superuser, clock):
        press(superuser, "cancel", parent := enqueue_job())
        parent.requeue()
        clock.advance(seconds=1)
        child = enqueue_job(parent)

        parent.cancel()
        sweep()

        assert job_states(child) == "cancelled"
        assert audit_entries(child) == []

    def test_its_own_cancel_is_reported_and_recorded_once(self, superuser):
        child = enqueue_job(parent := enqueue_job(), if_failed="cancel")
        fail(parent)

        first, second = (page_messages(press(superuser, "cancel", child)) for _ in range(2))
        parent.requeue()

        assert first == [
            "The job had been cancelled through a parent. Now it stays cancelled if that parent is requeued."
        ]
        assert second == ["Nothing was changed: the job had already finished."]
        assert audit_entries(child) == [("root", "kept cancelled")]
        assert LogEntry.objects.get().change_message == "Kept cancelled."
        assert job_states(child) == "cancelled"

    def test_cancel_all_keeps_a_counted_child_cancelled(self, superuser):
        child = enqueue_job(parent := enqueue_job(), if_failed="cancel")
        address = all_in_queue_of(child, "cancel", "&state=waiting")
        page = superuser.get(address)
        fail(parent)

        done = superuser.post(address, form_data(page), follow=True)
        parent.requeue()

        assert page_messages(done)[0].startswith("1 already cancelled through a parent")
        assert job_states(child) == "cancelled"

    def test_cancel_all_leaves_a_child_alone_that_the_user_may_not_see(self, superuser, monkeypatch):
        child = enqueue_job(parent := enqueue_job(), if_failed="cancel")
        page = superuser.get(all_in_queue_of(child, "cancel"))
        fail(parent)
        monkeypatch.setattr(JobAdmin, "get_queryset", lambda *_: Job.objects.exclude(pk=child.id))

        superuser.post(all_in_queue_of(child, "cancel"), form_data(page))
        parent.requeue()

        assert job_states(child) == "waiting"

    def test_the_api_keeps_its_result_and_records_the_cancel(self):
        child = enqueue_job(parent := enqueue_job(), if_failed="cancel")
        fail(parent)

        results = operations.cancel([child.id], actor="ana")

        assert results == {UUID(child.id): operations.CancelResult.ALREADY_FINISHED}
        assert audit_entries(child) == [("ana", "kept cancelled")]


class TestDiscard:
    @pytest.mark.parametrize(
        ("form", "said", "states"),
        [
            ({}, "This also cancels 1 job that comes next.", "cancelled cancelled"),
            (
                {"done": "on"},
                "1 job that comes next stops waiting for that work, and can run without it. "
                "This also requeues 1 job that was cancelled because of an earlier one.",
                "ready ready",
            ),
        ],
    )
    def test_page_and_answer_name_the_effects_of_the_checkbox(self, superuser, form, said, states):
        parent = enqueue_job()
        children = enqueue_job(parent), enqueue_job(parent, if_failed="cancel")
        fail(parent)

        page = superuser.get(admin_url("job", "discard", parent.id))
        done = press(superuser, "discard", parent, form)
        sweep()

        assert f"done by hand: {said}" in page.text
        assert page_messages(done)[0] == said
        assert job_states(*children) == states

    def test_discard_of_a_part_names_the_dead_letter(self, superuser, workflow):
        [part] = start_waiting(workflow, 1)
        fail(part)

        assert "1 job loses a part" in superuser.get(admin_url("job", "discard", part.id)).text


class TestRequeue:
    def test_requeue_all_tells_the_counted_jobs_from_their_descendants(self, superuser, clock):
        parent = enqueue_job()
        restored = enqueue_job(parent, if_failed="cancel")
        expired = enqueue_job(parent, if_failed="cancel", expires=60)
        anyway = enqueue_job(parent, if_failed="run_anyway")
        fail(parent)
        clock.advance(seconds=61)
        address = all_in_queue_of(parent, "requeue")

        page = superuser.get(address)
        done = superuser.post(address, form_data(page), follow=True)

        others = (
            "1 job that comes next stays cancelled, because of its expiry, key or another parent. "
            "1 job that comes next now waits for the requeued work."
        )
        assert page.context["total"] == "1 job"
        assert page.context["warning"] == (
            f"This also requeues 1 job that was cancelled because of an earlier one. {others}"
        )
        assert page_messages(done) == [
            "Jobs that had been cancelled because of an earlier one: 1 requeued.",
            others,
            "1 requeued",
        ]
        assert job_states(restored, expired, anyway) == "waiting cancelled waiting"

    def test_page_counts_outdated_jobs_and_their_children_only_without_the_tick(self, superuser):
        child = enqueue_job(old := enqueue_job(key="a", **KEYED), if_failed="cancel")
        fail(old)
        finish_job(enqueue_job(key="a", **KEYED))

        page = superuser.post(JOBS, {"action": "requeue_selected", "_selected_action": [old.id]})
        superuser.post(JOBS, form_data(page) | {"spare_outdated": "on"})

        ticked, unticked = page.context["warning"].split("<br>")
        assert ticked.strip() == "With the box beside the button ticked: No job is requeued."
        assert unticked.startswith("Without the tick: 1 job is requeued. This also requeues 1 job")
        assert job_states(old, child) == "dead-lettered cancelled"

    @pytest.mark.parametrize("verb", ["cancel", "requeue", "discard"])
    def test_page_without_jobs_has_no_button(self, superuser, verb):
        page = superuser.get(admin_url("job", f"matching_{verb}")).text

        assert "No job to change." in page
        assert "them all" not in page

    def test_no_further_page_asks_only_about_jobs_that_are_left_out(self, superuser, clock, monkeypatch):
        monkeypatch.setattr(bulk, "BATCH_SIZE", 2)
        monkeypatch.setattr(bulk_operations, "MAX_BATCHES", 1)
        for expires in (60, None, None):
            fail(enqueue_job(expires=expires))
            clock.advance(seconds=61)

        done = confirm_all(superuser, admin_url("job", "matching_requeue"), follow=True)

        assert page_messages(done) == [
            "2 requeued, 1 left out because it has expired (requeue it on its own page)"
        ]


def sleep_twice(context):
    context.sleep("pause", DAY)
    context.sleep("mail", DAY)


class TestRunNow:
    def test_it_is_not_offered_for_a_job_that_waits_for_an_event(self, superuser, workflow):
        workflow.start(lambda context: context.receive("approved", timeout=DAY))

        page = superuser.get(admin_url("job", "change", workflow.result.id)).text

        assert "Send event" in page
        assert admin_url("job", "run_now", workflow.result.id) not in page

    def test_an_older_page_learns_that_the_wait_for_an_event_goes_on(self, superuser, workflow):
        workflow.start(lambda context: context.receive("approved", timeout=DAY))

        done = press(superuser, "run_now", workflow.result, {"unconfirmed": "1"})
        workflow.run()

        assert "That doesn't end its wait for an event" in page_messages(done)[0]
        assert workflow.marks() == [("/approved", "open")]

    def test_it_ends_only_the_sleep_that_was_confirmed(self, superuser, workflow):
        workflow.start(sleep_twice)

        page = press(superuser, "run_now", workflow.result, {"unconfirmed": "1"})
        assert page.context["title"] == "End this job's sleep?"
        for _ in range(2):
            press(superuser, "run_now", workflow.result, form_data(page))
            workflow.run()

        assert workflow.marks() == [("/pause", "done"), ("/mail", "open")]

    def test_confirmation_about_parents_does_not_end_a_later_sleep(self, superuser, workflow):
        workflow.start(sleep_twice, after=(parent := enqueue_job(run_after=DAY)))
        page = superuser.get(admin_url("job", "run_now", workflow.result.id))
        operations.run_now([parent.id])
        workflow.run()

        asked = press(superuser, "run_now", workflow.result, form_data(page))

        assert page.context["title"] == "Run this job without its parents?"
        assert asked.context["title"] == "End this job's sleep?"

    def test_a_script_ends_a_sleep_without_a_question(self, superuser, workflow):
        workflow.start(sleep_twice)

        assert page_messages(press(superuser, "run_now", workflow.result)) == ["The job is due now."]

    def test_reschedule_says_that_it_moves_the_end_of_a_sleep(self, superuser, workflow, clock):
        workflow.start(sleep_twice)
        form = {"due_at": f"{clock.now + timedelta(days=3):%Y-%m-%dT%H:%M}"}

        assert page_messages(press(superuser, "reschedule", workflow.result, form)) == [
            "The job was rescheduled. Its sleep ends at that time."
        ]
