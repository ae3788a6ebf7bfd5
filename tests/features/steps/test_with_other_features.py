"""Where steps meet operations, keys, limits, children and the admin."""

import re
from datetime import timedelta

import pytest
from django.contrib.messages import get_messages
from django.urls import reverse

from django_backwave import GiveUp, Limit, Snooze, StepFailed, enqueue_many, job, operations, send_event, why
from django_backwave.exceptions import KeyBusy
from django_backwave.models import Action, Event, Job
from django_backwave.testing import run_jobs
from tests.admin.conftest import staff_client
from tests.features.steps.support import DAY, flow
from tests.support.factories import NOW

HOUR = timedelta(hours=1)


def sleeper(context):
    context.sleep("pause", DAY)


def receiver(context):
    return context.receive("approved", timeout=DAY)


def test_a_requeue_tries_the_failed_step_again_and_no_earlier_one(workflow):
    def code(outcome):
        return lambda context: [
            context.step("charge", workflow.does("charge")),
            context.step("ship", outcome),
        ]

    workflow.start(code(workflow.does("ship", GiveUp())))
    workflow.deploy(code(workflow.does("ship", "sent")))
    workflow.result.requeue()
    workflow.run()

    assert (workflow.end, workflow.calls) == (("succeeded", [None, "sent"]), {"charge": 1, "ship": 2})


@pytest.mark.parametrize("refund", [None, Snooze(60), SystemExit(1)], ids=["done", "polling", "cut off"])
def test_requeue_does_not_retry_a_failed_step_once_its_compensation_has_started(workflow, refund):
    def code(context):
        try:
            context.step("ship", workflow.does("ship", GiveUp()))
        except StepFailed:
            context.step("refund", workflow.does("refund", refund))
            raise

    workflow.start(code)
    workflow.result.cancel()
    workflow.result.requeue()
    workflow.run()

    assert (workflow.calls["ship"], workflow.marks()[0]) == (1, ("/ship", "failed"))


def test_requeue_restarts_a_receive_timeout_even_if_a_step_was_added_before_it(workflow):
    workflow.start(receiver)
    workflow.deploy(lambda context: [context.step("mail", int), receiver(context)])
    Job.objects.update(due_at=NOW)
    workflow.run(DAY)
    assert workflow.end[0] == "dead-lettered"

    workflow.result.requeue()
    workflow.run()

    assert (workflow.end[0], workflow.row.due_at) == ("ready", NOW + 2 * DAY)


def test_a_cancel_stops_a_waiting_job_at_once_and_a_requeue_goes_on_from_there(workflow):
    def code(context):
        context.step("charge", workflow.does("charge"))
        try:
            sleeper(context)
        except StepFailed:
            context.step("refund", workflow.does("refund"))

    workflow.start(code)
    workflow.result.cancel()
    assert (workflow.end[0], workflow.run(HOUR)) == ("cancelled", [])
    workflow.result.requeue()
    workflow.run()

    assert (workflow.row.due_at, workflow.calls) == (NOW + DAY, {"charge": 1})


@pytest.mark.parametrize(("stop", "outcome"), [("cancel", "cancelled"), ("timeout", "timed_out")])
def test_no_step_starts_after_a_request_to_stop(plain_workflow, clock, stop, outcome):
    def slow():
        if stop == "cancel":
            plain_workflow.result.cancel()
        clock.advance(seconds=61)

    [run] = plain_workflow.start(
        lambda context: [context.step("charge", slow), context.step("ship", int)], timeout=60
    )

    assert (run.outcome, plain_workflow.marks()) == (outcome, [("/charge", "done")])


def test_run_now_and_reschedule_move_a_sleep_and_never_end_a_receive(workflow):
    workflow.start(lambda context: [sleeper(context), receiver(context)])

    operations.reschedule([workflow.result.id], NOW + 2 * DAY)
    assert workflow.run(DAY + HOUR) == []
    operations.run_now([workflow.result.id])
    workflow.run()
    assert workflow.marks() == [("/pause", "done"), ("/approved", "open")]
    operations.run_now([workflow.result.id])
    workflow.run()

    assert (workflow.marks()[1], workflow.row.due_at) == (("/approved", "open"), NOW + 2 * DAY + HOUR)


def test_reschedule_extends_a_receive_timeout_but_never_shortens_it(workflow):
    workflow.start(receiver)

    operations.reschedule([workflow.result.id], NOW + 3 * DAY)
    operations.reschedule([workflow.result.id], NOW + 2 * DAY)

    assert why(workflow.result).reasons[0].until == NOW + 3 * DAY
    workflow.run(3 * DAY - HOUR)
    assert workflow.marks() == [("/approved", "open")]


def test_run_now_wakes_many_sleepers(plain_workflow):
    plain_workflow.deploy(sleeper)
    ids = [each.id for each in enqueue_many(flow, [((), {})] * 30)]
    plain_workflow.run()

    operations.run_now(ids)

    assert [each.outcome for each in plain_workflow.run()] == ["succeeded"] * 30


def test_run_again_repeats_steps_with_new_idempotency_keys(workflow):
    keys = []
    workflow.start(
        lambda context: context.step("charge", lambda: keys.append(context.idempotency_key())), key="k"
    )

    operations.run_again([workflow.result.id])
    workflow.run()

    assert len(set(keys)) == 2


def test_a_waiting_job_keeps_its_key_and_its_children(workflow):
    workflow.start(sleeper, key="k", unique_for="unfinished")
    child = flow.using(after=workflow.result).enqueue()

    assert flow.using(key="k", unique_for="unfinished").enqueue().id == workflow.result.id
    with pytest.raises(KeyBusy):
        flow.using(key="k", on_conflict="replace").enqueue()
    assert workflow.run(HOUR) == []
    assert workflow.run(DAY)[-1].result.id == child.id


@job(takes_context=True, steps=["approved"], limit=Limit(at_once=1))
def limited(context):
    return receiver(context)


@pytest.mark.django_db
def test_job_waiting_for_an_event_releases_its_concurrency_limit_and_can_be_woken(clock):
    first, second = limited.enqueue(), limited.enqueue()
    assert [each.outcome for each in run_jobs()] == ["snoozed"] * 2

    send_event(second, "approved", 2)

    assert [(each.result.id, each.result.output) for each in run_jobs()] == [(second.id, 2)]
    assert why(first).reasons[0].code == "receiving"


@pytest.mark.parametrize(
    ("code", "said", "values"),
    [
        (sleeper, "It sleeps in the step “pause” for another 1 d", {"step": "pause"}),
        (
            receiver,
            "It waits for the event “approved”, for another 1 d",
            {"step": "approved", "event": "approved"},
        ),
    ],
)
def test_why_reports_the_sleep_or_event_that_the_job_waits_for(plain_workflow, code, said, values):
    plain_workflow.start(code)

    reason = why(plain_workflow.result).reasons[0]

    assert (reason.text.startswith(said), reason.act, reason.until) == (True, False, NOW + DAY)
    assert reason.values == values | {"seconds": 86400}


def test_why_does_not_report_waiting_for_an_event_that_was_already_sent(
    plain_workflow, django_capture_on_commit_callbacks
):
    plain_workflow.start(receiver)
    with django_capture_on_commit_callbacks(execute=True):
        send_event(plain_workflow.result, "approved")

    operations.reschedule([plain_workflow.result.id], NOW + DAY / 2)

    assert why(plain_workflow.result).reasons[0].code == "later"


def job_admin_url(view, workflow):
    return reverse(f"admin:django_backwave_job_{view}", args=[workflow.result.id])


def run_sample_workflow(workflow):
    def code(context):
        context.step("charge:<b>", workflow.does("charge", "<i>secret</i>"))
        try:
            context.step("ship", workflow.does("ship", GiveUp("secret van")))
        except StepFailed:
            return receiver(context)

    workflow.start(code)
    send_event(workflow.result, "mail", "secret mail" + "x" * 300)


def test_admin_shows_the_step_timeline_and_hides_results_without_permission(plain_workflow, superuser):
    run_sample_workflow(plain_workflow)

    page = superuser.get(job_admin_url("change", plain_workflow)).text
    table = page.partition('id="bw-steps"')[2].partition("</section>")[0]
    hidden = staff_client("viewer", "view_job").get(job_admin_url("change", plain_workflow)).text

    shown = ["charge:&lt;b&gt;", "done", "&lt;i&gt;secret", "failed", "GiveUp: secret van", "waiting"]
    places = [table.index(text) for text in (*shown, "not received", "secret mail", "x…")]
    assert places == sorted(places)
    assert ("charge:…" in hidden, "secret" in hidden or "&lt;b&gt;" in hidden, "Send event" in hidden) == (
        True,
        False,
        False,
    )
    assert "waits in the step approved" in superuser.get(reverse("admin:django_backwave_job_changelist")).text


def test_the_suffix_of_a_wait_is_shown_only_to_who_may_see_payloads(plain_workflow, superuser):
    plain_workflow.start(lambda context: context.sleep("pause:ana@example.com", DAY))
    pages = reverse("admin:django_backwave_job_changelist"), job_admin_url("change", plain_workflow)

    viewer = staff_client("viewer", "view_job")

    assert all("pause:ana@example.com" in superuser.get(page).text for page in pages)
    assert all("pause:…" in (text := viewer.get(page).text) and "ana@" not in text for page in pages)


def send_event_from_admin(browser, workflow, **form):
    response = browser.post(job_admin_url("send_event", workflow), {"name": "approved"} | form)
    return [str(each) for each in get_messages(response.wsgi_request)][-1]


def test_admin_send_event_validates_input_and_ignores_a_double_submit(plain_workflow, superuser):
    run_sample_workflow(plain_workflow)
    assert "Send event" in superuser.get(job_admin_url("change", plain_workflow)).text

    assert "put a string in straight double quotes" in send_event_from_admin(
        superuser, plain_workflow, value="ana"
    )
    assert "not valid JSON" in send_event_from_admin(superuser, plain_workflow, value="NaN")
    assert send_event_from_admin(superuser, plain_workflow, name="ship").startswith("Nothing was sent")
    assert send_event_from_admin(superuser, plain_workflow, value=' "ana" ') == "The event was sent."
    assert send_event_from_admin(superuser, plain_workflow, value='"ana"').startswith("Nothing was sent"), (
        "a double click"
    )
    plain_workflow.run()

    assert (plain_workflow.end, Event.objects.filter(name="approved").count()) == (("succeeded", "ana"), 0)
    assert list(Action.objects.values_list("verb", "result")) == [("send_event", "approved")]


def test_admin_offers_each_event_of_receive_any_and_sends_only_one(plain_workflow, superuser):
    plain_workflow.start(lambda context: list(context.receive_any("approved", "refund", timeout=DAY)))
    page = superuser.get(job_admin_url("change", plain_workflow)).text
    assert re.findall(r'<option value="(\w+)"', page) == ["approved", "refund"]
    assert re.search("It waits for one of these events, .*: approved, refund", page)

    assert send_event_from_admin(superuser, plain_workflow, name="refund") == "The event was sent."
    assert send_event_from_admin(superuser, plain_workflow, name="approved").startswith("Nothing was sent")
    plain_workflow.run()

    assert plain_workflow.end == ("succeeded", ["refund", None])


def test_sending_needs_the_permission_to_operate(plain_workflow):
    plain_workflow.start(receiver)

    response = staff_client("x", "view_job", "cancel_job").post(
        job_admin_url("send_event", plain_workflow), {"name": "approved"}
    )

    assert (response.status_code, Event.objects.count()) == (403, 0)
