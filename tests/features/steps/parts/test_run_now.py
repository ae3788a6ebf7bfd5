"""`run_now()` skips a job's parts only if the operator can know that the job waits for them."""

import re
from unittest import mock

import pytest
from django.urls import reverse

from django_backwave import JobState, Limit, job, operations
from django_backwave.features.steps.store import parts
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.features.steps.parts.support import square
from tests.features.steps.support import DAY

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


@job(takes_context=True, steps=["part"], limit=Limit("waits-for-part", at_once=1))
def wait_for_part_in_other_queue(context):
    context.wait_for("part", square.using(queue_name="unserved").enqueue, 2)


def test_job_in_a_lane_that_failed_before_its_wait_still_waits_for_its_part():
    result = wait_for_part_in_other_queue.enqueue()
    with mock.patch.object(parts, "read_parts", side_effect=ConnectionError):
        run_jobs(queue="default", limit=1, raise_errors=False)
    operations.set_limit("waits-for-part", at_once=0)
    run_jobs(queue="default", until=DAY)

    operations.run_now([result.id])
    operations.reset_limit("waits-for-part")

    assert [run.result.state for run in run_jobs(queue="default")] == [JobState.WAITING]


def test_button_from_before_the_wait_asks_for_confirmation(admin_client):
    result = wait_for_part_in_other_queue.using(run_after=DAY).enqueue()
    page = admin_client.get(reverse("admin:django_backwave_job_change", args=[result.id]))
    [(url, form)] = re.findall(r'action="([^"]*/run_now/)"(.*?)</form>', page.text, re.DOTALL)
    run_jobs(queue="default", until=2 * DAY)

    response = admin_client.post(url, dict(re.findall(r'name="(\w+)" value="(\w+)"', form)))

    assert "Run this job without its parts?" in response.text
    assert Job.objects.get(pk=result.id).state == JobState.WAITING


def test_script_frees_a_child_without_a_question(admin_client):
    child = square.using(after=square.enqueue(1)).enqueue(2)

    admin_client.post(reverse("admin:django_backwave_job_run_now", args=[child.id]))

    assert Job.objects.get(pk=child.id).state == JobState.READY
