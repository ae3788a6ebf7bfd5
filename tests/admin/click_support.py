"""Presses the admin's buttons as a browser does, also twice and side by side."""

from copy import deepcopy
from datetime import UTC, datetime

from django.contrib.admin.utils import quote
from django.db import OperationalError, connections
from django.test import Client

from django_backwave import schedules
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.admin import form_handlers
from tests.admin.conftest import admin_url, job_with_secrets, page_messages
from tests.admin.forms import form_on_page, previewed_form_data
from tests.features.schedules.handlers import tick
from tests.store.limits.handlers import push
from tests.store.limits.support import enqueue_for_tenants, start_jobs

ENQUEUED = "The job of the schedule report is enqueued."

JOBS = admin_url("job", "changelist")


def report_url(page):
    return admin_url("schedule", page, quote("stored:report"))


def schedule_button(client, verb):
    schedules.put("report", tick, "@daily")
    return report_url(verb), form_on_page(client.get(report_url("change")), report_url(verb))


def page_token(client):
    return {"csrfmiddlewaretoken": str(client.get(JOBS).context["csrf_token"])}


def same_browser(client):
    """Return a client with a copy of the cookies. What its responses set is lost, as after a double click."""
    other = Client()
    other.cookies = deepcopy(client.cookies)
    return other


def work_quickly():
    """End every waiting job as it has ended before, or else as a success."""
    Job.objects.filter(state=JobState.READY, attempt__gt=0).update(state=JobState.DEAD_LETTERED)
    run_jobs()


def finished_keyed_job():
    job_id = form_handlers.keyed.enqueue(7).id
    run_jobs()
    return job_id


def job_button(verb, make_job, **fields):
    return lambda client: (admin_url("job", verb, make_job()), page_token(client) | fields)


def list_action(verb, make_job, **fields):
    return lambda client: (
        JOBS,
        page_token(client) | {"action": f"{verb}_selected", "_selected_action": make_job(), **fields},
    )


def page_form(address, prepare=lambda: None, **fields):
    def fill_in(client):
        prepare()
        return address, form_on_page(client.get(address)) | fields

    return fill_in


def dead_letter():
    return job_with_secrets("dead").pk


def delayed_job():
    return tick.using(run_after=datetime(2030, 1, 1, tzinfo=UTC)).enqueue().id


def add_schedule_form(client):
    address = admin_url("schedule", "add")
    typed = {"name": "new", "job": "tick", "when": "@daily", "tz": "UTC", "catch_up": "1"}
    return address, previewed_form_data(client, address, page_token(client) | typed)


STARTING_WORK = {
    "run a schedule now": lambda client: schedule_button(client, "run_now"),
    "enqueue": page_form(
        f"{admin_url('job', 'enqueue')}?job=tests.admin.form_handlers.keyed", arg_order_id=7
    ),
    "requeue": job_button("requeue", dead_letter),
    "requeue selected": list_action("requeue", dead_letter),
    "requeue all": page_form(admin_url("job", "matching_requeue"), dead_letter),
    "run again": job_button("run_again", finished_keyed_job),
    "run selected again": list_action("run_again", finished_keyed_job, confirmed="yes"),
    "run a job now": job_button("run_now", delayed_job),
}

BUTTONS = STARTING_WORK | {
    "cancel": job_button("cancel", delayed_job),
    "cancel selected": list_action("cancel", delayed_job),
    "cancel all": page_form(admin_url("job", "matching_cancel"), delayed_job),
    "discard": job_button("discard", dead_letter),
    "reschedule": job_button("reschedule", delayed_job, due_at="2031-01-01T00:00"),
    "move": job_button("move", delayed_job, priority="5", queue="default"),
    "pause a queue": lambda client: (admin_url("pause", "pause"), page_token(client) | {"target": "default"}),
    "pause a schedule": lambda client: schedule_button(client, "pause"),
    "add a schedule": add_schedule_form,
    "delete a schedule": page_form(report_url("delete"), lambda: schedules.put("report", tick, "@daily")),
    "save a limit": page_form(
        admin_url("limit", "change", "crm"), lambda: (enqueue_for_tenants(push, "a"), start_jobs()), at_once=1
    ),
}


def raise_error(*args, **options):
    raise OperationalError("the server has gone away")


def post_in_thread(client, address, form):
    try:
        return page_messages(client.post(address, form, follow=True))
    finally:
        connections.close_all()
