"""What the admin and the command say about other jobs stays true beside further parents, keys and bounds."""

import json
from uuid import UUID

import pytest

from django_backwave.admin import JobAdmin
from django_backwave.models import Job
from django_backwave.operations import effects
from django_backwave.operations.effects import Effect, predict_effects
from tests.admin.conftest import admin_url, page_messages
from tests.store.latches.support import FATAL, enqueue_job, finish_job, job_states, sweep
from tests.support.commands import call_backwave_command

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock"), pytest.mark.repeat_on("postgres")]

KEYED = {"queue_name": "mail", "key": "invoice:7", "unique_for": "unfinished"}
WAITS = "1 job that comes next now waits for the requeued work."
RESTORING = pytest.mark.parametrize(("verb", "options"), [("requeue", {}), ("discard", {"done": True})])


def fail(job):
    finish_job(job, FATAL)
    sweep()


def answer(client, verb, job, form=None):
    messages = page_messages(client.post(admin_url("job", verb, job.id), form, follow=True))
    sweep()
    return messages


def predict(verb, job, **options):
    return predict_effects(verb, [UUID(job.id)], options, using="default")


def test_child_with_another_failed_parent_is_not_promised_to_run(superuser):
    child = enqueue_job(parents := [enqueue_job(), enqueue_job()])
    for parent in parents:
        fail(parent)

    said = answer(superuser, "discard", parents[0], {"done": "on"})

    assert said[0] == "1 job that comes next stops waiting for that work, and can run without it."
    assert job_states(child) == "waiting"


def test_job_behind_a_dead_letter_is_not_promised_to_run(superuser):
    first, second, third = (enqueue_job(sequence="account:7") for _ in range(3))
    fail(first)

    said = answer(superuser, "cancel", second)

    assert said[0] == "1 later job of a sequence moves up, and can run without that work."
    assert job_states(third) == "waiting"


def test_child_that_never_stopped_waiting_is_not_called_free(superuser):
    enqueue_job([parent := enqueue_job(), enqueue_job()], if_failed="run_anyway")
    fail(parent)

    assert answer(superuser, "requeue", parent)[0] == WAITS


def test_answer_counts_the_child_of_a_restored_job_that_waits_again(superuser):
    enqueue_job(enqueue_job(parent := enqueue_job(), if_failed="cancel"), if_failed="run_anyway")
    fail(parent)

    assert WAITS in answer(superuser, "requeue", parent)


def test_child_with_the_key_of_its_requeued_parent_is_predicted_to_stay_cancelled():
    fail(parent := enqueue_job(**KEYED))
    child = enqueue_job(parent, if_failed="cancel", **KEYED)
    sweep()

    predicted = predict("requeue", parent)
    parent.requeue()

    assert predicted.counts() == {Effect.STAYS_CANCELLED: 1}
    assert job_states(parent, child) == "ready cancelled"


def test_long_sequence_leaves_the_number_of_cancelled_descendants_exact(monkeypatch):
    monkeypatch.setattr(effects, "MAX_DESCENDANTS", 2)
    first, *_ = (enqueue_job(sequence="account:7") for _ in range(5))

    data = json.loads(call_backwave_command("jobs", "cancel", first.id, "--json")[1])

    assert data["cancelled_descendants"] == {"number": 0, "exact": True}


@RESTORING
@pytest.mark.parametrize("bound", ["MAX_DESCENDANTS", "MAX_LEVELS"])
def test_search_for_cancelled_descendants_stops_at_its_bound(monkeypatch, bound, verb, options):
    monkeypatch.setattr(effects, bound, 2)
    last = parent = enqueue_job()
    for _ in range(4):
        last = enqueue_job(parent if bound == "MAX_DESCENDANTS" else last, if_failed="cancel")
    fail(parent)

    predicted = predict(verb, parent, **options)

    assert predicted.counts() == {Effect.RESTORED: 2}
    assert Effect.RESTORED in predicted.undercounted


@RESTORING
def test_child_of_a_job_past_the_bound_is_not_said_to_stay_cancelled(monkeypatch, verb, options):
    monkeypatch.setattr(effects, "MAX_LEVELS", 1)
    child = enqueue_job(parent := enqueue_job(), if_failed="cancel")
    enqueue_job([parent, enqueue_job(child)], if_failed="cancel")
    fail(parent)

    assert predict(verb, parent, **options).counts() == {Effect.RESTORED: 1}


def test_search_for_children_that_wait_again_stops_at_its_bound(superuser, monkeypatch):
    monkeypatch.setattr(effects, "MAX_DESCENDANTS", 2)
    parent = enqueue_job()
    for _ in range(4):
        enqueue_job(parent, if_failed="run_anyway")
    fail(parent)

    assert answer(superuser, "requeue", parent)[0].startswith("2+ jobs")


def test_requeue_does_not_predict_the_restores_that_its_results_name(superuser, monkeypatch):
    enqueue_job(parent := enqueue_job(), if_failed="cancel")
    fail(parent)
    monkeypatch.delattr(effects, "_predict_restores")

    assert answer(superuser, "requeue", parent) == [
        "Jobs that had been cancelled because of an earlier one: 1 requeued.",
        "The job was requeued.",
    ]


def test_hidden_jobs_are_counted_but_not_named(superuser, monkeypatch):
    parent = enqueue_job(sequence="account:7")
    hidden = enqueue_job(parent), enqueue_job(sequence="account:7")
    monkeypatch.setattr(JobAdmin, "get_queryset", lambda *_: Job.objects.filter(pk=parent.id))

    page = superuser.get(admin_url("job", "matching_cancel"))

    assert page.context["warning"].startswith("This also cancels 1 job that comes next. 1 later job")
    assert [job for job in hidden if job.id in page.text] == []
    assert answer(superuser, "cancel", parent)[0] == page.context["warning"]
