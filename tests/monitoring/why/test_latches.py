"""What holds a child up, in ``why``, the status, the doctor and the admin."""

import json

import pytest

from django_backwave import operations, why
from django_backwave.core.states import JobState
from django_backwave.models import Job, Latch
from django_backwave.monitoring.doctor import Severity
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from tests.admin.conftest import admin_url, page_messages, staff_client
from tests.monitoring.why.support import register_live_worker
from tests.store.latches.support import FATAL, enqueue_job, enqueue_jobs, finish_job, start_job, sweep
from tests.support.commands import call_backwave_command

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


def reasons_and_findings(result):
    """Return the codes of why(), and the doctor's findings."""
    register_live_worker(names=["step"], now=None)
    checks = [
        each for each in run_all_checks(known=["step"], using="default") if each.check.endswith("-children")
    ]
    return [each.code for each in why(result).reasons] + [
        each.check for each in checks if each.severity is not Severity.OK
    ]


def test_why_names_the_parent_that_blocks_a_child(clock):
    first, second = enqueue_job(), enqueue_job()
    child = enqueue_job([first, second])
    assert reasons_and_findings(child) == ["after"]
    assert why(child).reasons[0].values == {"count": 2, "job": first.id, "name": "step", "state": "ready"}

    finish_job(second, FATAL)
    assert reasons_and_findings(child) == ["after-dead", "after", "held-children"]
    assert f"See the job {second.id}: if you requeue it" in call_backwave_command("why", child.id)[1]
    assert "waits for a failed job." in call_backwave_command("status")[1]
    assert (
        sum(queue["held"] for queue in json.loads(call_backwave_command("status", "--json")[1])["queues"])
        == 1
    )

    second.requeue(), finish_job(second), first.cancel()
    assert (reasons_and_findings(child), why(child).act) == (["after-untold"], False)
    clock.advance(minutes=3)
    assert (reasons_and_findings(child), why(child).act) == (["after-untold", "untold-children"], True)

    sweep()
    assert reasons_and_findings(child) == ["after-cancelled"]
    child.requeue(), sweep()
    assert reasons_and_findings(child) == ["after-dead", "held-children"]


def test_why_names_the_failed_ancestor_that_blocks_a_chain():
    first = enqueue_job()
    second = enqueue_job(first)
    last = enqueue_job(enqueue_job([enqueue_job(second), enqueue_job(second)]), if_failed="run_anyway")
    assert (reasons_and_findings(last), why(last).act) == (["after"], False)

    finish_job(first, FATAL)
    assert (reasons_and_findings(last), why(last).act) == (["after-dead", "after", "held-children"], True)
    assert f"Requeue the job {first.id}" in call_backwave_command("why", last.id)[1]

    Job.objects.filter(pk=first.id).delete()
    assert reasons_and_findings(last) == ["after-lost", "after", "stranded-children"]
    assert f"Use Run now on the job {second.id}" in call_backwave_command("why", last.id)[1]


def test_child_with_a_deleted_parent_or_latch_is_reported_as_stranded():
    child = enqueue_job(parent := enqueue_job())

    Job.objects.filter(pk=parent.id).delete()
    assert reasons_and_findings(child) == ["after-lost", "stranded-children"]
    Latch.objects.all().delete()
    assert reasons_and_findings(child) == ["waiting", "stranded-children"]

    operations.run_now([child.id])
    assert reasons_and_findings(child) == ["any-moment"]


def test_waiting_child_with_all_latches_open_is_reported_as_stranded():
    child = enqueue_job(enqueue_job())
    Latch.objects.update(ended_as=JobState.SUCCEEDED)

    assert (reasons_and_findings(child), why(child).act) == (["after-untold", "stranded-children"], True)
    assert "only one database node takes writes" in call_backwave_command("why", child.id)[1]
    assert "If several database nodes take writes" in call_backwave_command("doctor")[1]


def test_a_parent_that_is_gone_is_not_said_to_be_cancelled():
    start_job(parent := enqueue_job())
    child = enqueue_job(parent)
    Job.objects.filter(pk=parent.id).delete()

    sweep()

    assert Job.objects.get(pk=child.id).cause == f"after {parent.id}, which is gone"
    assert "which is gone" in why(child).reasons[0].text


def test_admin_filters_jobs_by_parent_and_child():
    def listed(**query):
        return {
            str(job.pk) for job in ana.get(admin_url("job", "changelist"), query).context["cl"].result_list
        }

    ana, parents, dead = staff_client("ana", "view_job", "cancel_job"), enqueue_jobs(30), enqueue_job()
    child = enqueue_job([*parents, dead])
    last = enqueue_job(child)
    finish_job(dead, FATAL)

    assert listed(child=child.id, state="ready") == {each.id for each in parents}
    assert (listed(parent=child.id), listed(parent="Failed"), listed(parent="7")) == (
        {last.id},
        {child.id},
        set(),
    )
    assert (
        "also cancels 1 job" in page_messages(ana.post(admin_url("job", "cancel", child.id), follow=True))[0]
    )
