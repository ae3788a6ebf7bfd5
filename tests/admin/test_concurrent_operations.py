"""Two operators confirm bulk operations at once. Each job changes once, and each answer tells its share."""

import re
from functools import partial

import pytest
from django.contrib.admin.models import LogEntry

from django_backwave import JobState
from django_backwave.models import Action, Job
from django_backwave.store.operate import bulk
from tests.admin.conftest import admin_url, staff_client
from tests.admin.forms import form_data
from tests.store.latches.support import FATAL, enqueue_job, finish_job, job_states, sweep
from tests.store.races import run_concurrently

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.repeat_on("postgres", "mysql")]

JOB_COUNT = 12
PARTICIPLES = {
    "cancel": "cancelled",
    "requeue": "requeued",
    "discard": "discarded",
    "run_again": "run again",
}


@pytest.fixture(autouse=True)
def several_batches(monkeypatch):
    monkeypatch.setattr(bulk, "BATCH_SIZE", 4)


def prepare_request(name, verb, scope, jobs):
    """Open the operation's page as a new user, and return a function that confirms it."""
    client = staff_client(name, superuser=True)
    if scope == "matching":
        address = admin_url("job", f"matching_{verb}") + "?queue=mail"
        form = form_data(client.get(address))
    else:
        address = admin_url("job", "changelist")
        form = {
            "action": f"{verb}_selected",
            "_selected_action": [job.id for job in jobs],
            "confirmed": "yes",
        }
    return partial(client.post, address, form, follow=True)


def reported_count(response, verb):
    # Read the page, because a response's ``context`` also gets the templates of the other thread.
    found = re.search(rf'<li class="success">(\d+) {PARTICIPLES[verb]}', response.text)
    return int(found[1]) if found else 0


def recorded_count(name, verb, jobs):
    return Action.objects.filter(
        actor__startswith=name, verb=verb, job_id__in=[job.id for job in jobs]
    ).count()


def parents_with_children(*, are_dead):
    parents = [enqueue_job(queue_name="mail", key=f"order:{number}") for number in range(JOB_COUNT)]
    children = [enqueue_job(parent, if_failed="cancel") for parent in parents]
    for parent in parents if are_dead else ():
        finish_job(parent, FATAL)
    sweep()
    return parents, children


@pytest.mark.parametrize(
    "scopes", [("matching",) * 2, ("matching", "selected"), ("selected",) * 2], ids="-".join
)
@pytest.mark.parametrize(
    "verbs", [("cancel",) * 2, ("requeue",) * 2, ("discard",) * 2, ("requeue", "discard")], ids="-".join
)
def test_each_job_is_changed_and_reported_by_exactly_one_request(verbs, scopes):
    parents, children = parents_with_children(are_dead="cancel" not in verbs)
    names = "ana", "ben"
    requests = [prepare_request(*each, parents) for each in zip(names, verbs, scopes, strict=True)]

    responses = run_concurrently(*requests)
    sweep()

    reported = list(map(reported_count, responses, verbs, strict=True))
    assert sum(reported) == JOB_COUNT
    assert reported == [recorded_count(name, verb, parents) for name, verb in zip(names, verbs, strict=True)]
    assert LogEntry.objects.filter(object_id__in=[job.id for job in parents]).count() == JOB_COUNT
    for parent, child in zip(parents, children, strict=True):
        assert job_states(parent, child) in ("ready waiting", "cancelled cancelled")
        assert Action.objects.filter(job_id=child.id).count() <= 1


def test_two_requests_to_run_again_make_one_new_generation_of_each_key():
    parents, _ = parents_with_children(are_dead=True)

    responses = run_concurrently(
        *(prepare_request(name, "run_again", "selected", parents) for name in ("ana", "ben"))
    )

    assert sum(reported_count(each, "run_again") for each in responses) == JOB_COUNT
    assert Job.objects.filter(queue="mail", state=JobState.READY).count() == JOB_COUNT
