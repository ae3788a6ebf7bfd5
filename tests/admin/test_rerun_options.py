"""However a job is started, it has the same parents and the same earliest time, or the user is asked."""

import re
from datetime import timedelta

import pytest
from django.utils import timezone

from django_backwave import JobState, operations
from django_backwave.exceptions import ParentPruned
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.admin.conftest import admin_url, page_messages
from tests.admin.form_handlers import total
from tests.admin.forms import submit_enqueue_form
from tests.store.latches.handlers import doomed, joined, step
from tests.store.latches.support import enqueue_jobs

pytestmark = pytest.mark.django_db

WAYS = {
    "requeue": lambda client, job_id: operations.requeue([job_id]),
    "run again": lambda client, job_id: operations.run_again([job_id]),
    "copy": lambda client, job_id: submit_enqueue_form(client, admin_url("job", "enqueue", job_id)),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("has_started", [False, True])
def test_restarted_job_keeps_a_future_run_after_only_if_it_never_started(superuser, way, has_started):
    due = timezone.now() + timedelta(days=30)
    result = step.using(key="close", run_after=due).enqueue()
    Job.objects.update(attempt=int(has_started))
    result.cancel()

    WAYS[way](superuser, result.id)

    assert (Job.objects.get(state=JobState.READY).due_at == due) is not has_started


@pytest.mark.parametrize("way", ["run again", "copy"])
def test_repeated_job_reads_its_original_parents_or_raises_parent_pruned(superuser, way):
    parents = enqueue_jobs(3)
    callback = joined.using(key="sum", after=parents[::-1]).enqueue()
    run_jobs()

    WAYS[way](superuser, callback.id)
    assert [run.result.output for run in run_jobs()] == [[2, 1, 0]]

    Job.objects.filter(pk=parents[0].id).delete()
    WAYS[way](superuser, callback.id)
    with pytest.raises(ParentPruned):
        run_jobs()


def test_copy_replaces_a_pending_job_only_if_the_parents_match(superuser):
    first = total.using(after=enqueue_jobs(2), on_conflict="return").enqueue()
    address = admin_url("job", "enqueue", first.id)
    assert "has been replaced" in page_messages(submit_enqueue_form(superuser, address))[0]
    run_jobs()
    total.enqueue()

    assert "but other parents" in submit_enqueue_form(superuser, address).text


def test_run_now_page_says_a_replacement_still_waits_for_the_running_job(superuser):
    total.enqueue()
    Job.objects.update(attempt=1, state=JobState.RUNNING, lease_expires_at=timezone.now())
    new = total.enqueue()

    assert "still waits for the older job" in superuser.get(admin_url("job", "run_now", new.id)).text
    assert superuser.get(admin_url("job", "change", new.id)).status_code == 200


def test_run_again_of_several_jobs_keeps_the_parents_of_each():
    parents = enqueue_jobs(2)
    jobs = [joined.using(key=f"sum:{n}", after=parents[:n]).enqueue() for n in range(3)]
    run_jobs()

    operations.run_again([each.id for each in jobs])

    assert sorted(run.result.output for run in run_jobs()) == [[], [0], [0, 1]]


def test_child_of_a_dead_letter_offers_parent_requeue_and_confirms_run_now(superuser):
    parent = doomed.enqueue()
    child = step.using(after=parent).enqueue()
    run_jobs(raise_errors=False)
    requeue, run_now = admin_url("job", "requeue", parent.id), admin_url("job", "run_now", child.id)

    page = superuser.get(admin_url("job", "change", child.id)).text
    forms = re.findall('<form[^>]* action="(.*?)"', page)

    assert (requeue in forms, run_now in forms, f'href="{run_now}"' in page) == (True, False, True)
    assert "without its parents?" in superuser.get(run_now).text
    assert Job.objects.get(pk=child.id).state == JobState.WAITING
