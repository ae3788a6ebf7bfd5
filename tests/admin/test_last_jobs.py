"""A schedule's page lists the jobs that the schedule has made."""

import re

import pytest
from django.contrib.admin.utils import quote

from django_backwave import schedules
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.admin.conftest import admin_url
from tests.admin.forms import submit_enqueue_form
from tests.features.schedules.handlers import daily, tick
from tests.features.schedules.support import HOUR, declare_schedule, run_schedulers_for, start_scheduler

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


def listed_ids(client, schedule_id):
    table = client.get(admin_url("schedule", "change", quote(schedule_id))).context["last_jobs"]
    return {re.search('title="(.*?)"', row[0])[1] for row in table.rows} if table else set()


def all_ids():
    return {str(job.pk) for job in Job.objects.all()}


@pytest.mark.parametrize("overlap", [False, True])
def test_other_jobs_of_the_same_name_are_left_out(superuser, clock, overlap):
    options = {"occurrence": "at as datetime", "overlap": overlap}
    schedules.put("ana", tick, "@hourly", kwargs={"who": "ana"}, **options)
    schedules.put("ben", tick, "@hourly", kwargs={"who": "ben"}, **options)
    scheduler = start_scheduler()
    for _ in range(2):
        run_schedulers_for(clock, HOUR, scheduler)
        run_jobs()
    schedules.run_now("ana")
    made = {str(job.pk) for job in Job.objects.all() if "ana" in str(job.payload)}
    tick.enqueue(who="cem")
    submit_enqueue_form(superuser, admin_url("job", "enqueue", max(made)))

    assert Job.objects.count() == 7
    assert listed_ids(superuser, "stored:ana") == ({max(made)} if overlap else made)


def test_overlapping_schedule_lists_its_last_job_and_no_equal_ones_of_the_application(superuser, clock):
    schedules.put("report", tick, "@hourly", overlap=True, kwargs={"who": "ana"})
    schedules.run_now("report")
    run_schedulers_for(clock, HOUR, start_scheduler())
    made = all_ids()
    for _ in range(10):
        clock.advance(seconds=1)
        tick.enqueue(who="ana")

    page = superuser.get(admin_url("schedule", "change", quote("stored:report")))

    assert len(made) == 2
    assert listed_ids(superuser, "stored:report") == made
    assert "Only jobs that are known to come from this schedule are listed." in page.text
    assert re.search(r'/job/\?job=[\w.]*tick">All jobs with this name', page.text)


def test_job_that_has_only_blocked_the_schedule_is_left_out(superuser):
    schedules.put("report", daily, "@daily", occurrence="day:%Y-%m-%d")
    submit_enqueue_form(superuser, f"{admin_url('job', 'enqueue')}?job=daily", day='"2026-03-01"')

    assert not schedules.run_now("report").created
    assert listed_ids(superuser, "stored:report") == set()


def test_jobs_from_before_a_change_stay_listed(superuser, clock):
    for options in ({"overlap": True}, {"overlap": False}, {"overlap": True, "kwargs": {"who": "ben"}}):
        schedules.put("report", tick, "@hourly", **options)
        schedules.run_now("report")
        run_jobs()

    assert listed_ids(superuser, "stored:report") == all_ids()


def test_jobs_in_a_former_queue_stay_listed(superuser, clock):
    declare_schedule(overlap=False)
    scheduler = start_scheduler()
    run_schedulers_for(clock, HOUR, scheduler)
    run_jobs()
    Job.objects.update(queue="former")
    run_schedulers_for(clock, HOUR, scheduler)

    assert Job.objects.count() == 2
    assert listed_ids(superuser, "code:tick") == all_ids()
