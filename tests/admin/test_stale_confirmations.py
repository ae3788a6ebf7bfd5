"""A page that was loaded a while ago changes only what it has shown."""

from datetime import timedelta

import pytest
from django.db import connection

from django_backwave import operations
from django_backwave.admin.jobs.actions import logged_operation
from django_backwave.models import Job
from tests.admin.conftest import admin_url, page_messages
from tests.admin.forms import form_data, form_on_page
from tests.features.steps.support import DAY
from tests.store.latches.support import FATAL, enqueue_job, finish_job, job_states, sweep

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock"), pytest.mark.repeat_on("postgres")]

JOBS = admin_url("job", "changelist")
KEYED = {"queue_name": "mail", "key": "invoice:7", "unique_for": "unfinished"}
LEFT_ALONE = "1 left alone because it has changed since your page was loaded"


def dead_letter(**options):
    finish_job(job := enqueue_job(**options), FATAL)
    return job


def requeue_and_fail(job, clock):
    clock.advance(seconds=5)
    job.requeue()
    finish_job(job, FATAL)


def select(client, verb, *jobs):
    return client.post(JOBS, {"action": f"{verb}_selected", "_selected_action": [job.id for job in jobs]})


def test_discard_spares_a_job_that_has_failed_again_until_the_page_is_reloaded(superuser, clock):
    child = enqueue_job(job := dead_letter())
    page = superuser.get(address := admin_url("job", "discard", job.id))
    requeue_and_fail(job, clock)

    done = superuser.post(address, form_data(page), follow=True)
    sweep()

    assert page_messages(done) == [
        "Nothing was changed: the job was requeued and has failed again since your page was loaded."
    ]
    assert job_states(job, child) == "dead-lettered waiting"
    superuser.post(address, form_data(superuser.get(address)))
    assert job_states(job) == "cancelled"


def test_discard_of_selected_jobs_spares_only_the_one_that_has_failed_again(superuser, clock):
    again, unchanged = dead_letter(), dead_letter()
    page = select(superuser, "discard", again, unchanged)
    requeue_and_fail(again, clock)

    done = superuser.post(JOBS, form_data(page), follow=True)

    assert page_messages(done) == [f"1 discarded, {LEFT_ALONE}"]
    assert job_states(again, unchanged) == "dead-lettered cancelled"


def test_discard_spares_a_job_that_fails_again_during_the_request(superuser, clock, monkeypatch):
    page = select(superuser, "discard", job := dead_letter())
    predict_effects = logged_operation.predict_effects

    def fail_and_predict(*arguments, **options):
        requeue_and_fail(job, clock)
        return predict_effects(*arguments, **options)

    monkeypatch.setattr(logged_operation, "predict_effects", fail_and_predict)

    assert page_messages(superuser.post(JOBS, form_data(page), follow=True)) == [LEFT_ALONE]
    assert job_states(job) == "dead-lettered"


def test_script_discards_without_the_hidden_field(superuser, clock):
    requeue_and_fail(job := dead_letter(), clock)

    superuser.post(admin_url("job", "discard", job.id))

    assert job_states(job) == "cancelled"


def test_job_can_be_discarded_after_the_clock_was_set_back(superuser, clock):
    address = admin_url("job", "discard", (job := dead_letter()).id)
    Job.objects.update(finished_at=clock.now + timedelta(minutes=1))

    superuser.post(address, form_data(superuser.get(address)))

    assert job_states(job) == "cancelled"


@pytest.mark.only_on("sqlite")
def test_selected_job_with_a_damaged_end_can_be_discarded(superuser):
    job = dead_letter()
    with connection.cursor() as cursor:
        cursor.execute("UPDATE django_backwave_job SET finished_at = 'junk'")

    superuser.post(JOBS, form_data(select(superuser, "discard", job)))

    assert job_states(job) == "cancelled"


@pytest.mark.parametrize("value", ["", "yesterday", "0001-01-01T00:00+14:00"])
def test_damaged_hidden_field_is_a_bad_request(superuser, value):
    response = superuser.post(admin_url("job", "discard", dead_letter().id), {"shown_at": value})

    assert response.status_code == 400


def test_confirmed_requeue_spares_a_job_that_has_failed_again(superuser, clock):
    old = dead_letter(**KEYED)
    finish_job(enqueue_job(**KEYED))
    page = select(superuser, "requeue", old, again := dead_letter())
    requeue_and_fail(again, clock)

    done = superuser.post(JOBS, form_data(page) | {"spare_outdated": "on"}, follow=True)

    assert page_messages(done)[0].endswith(LEFT_ALONE)
    assert job_states(again) == "dead-lettered"


def test_run_again_does_not_repeat_what_another_operator_has_run_again(superuser, clock):
    finish_job(job := enqueue_job(**KEYED))
    page = superuser.get(address := admin_url("job", "run_again", job.id))
    clock.advance(seconds=5)
    [copy] = operations.run_again([job.id]).values()
    finish_job(job.task.get_result(str(copy.job_id)))

    done = superuser.post(address, form_data(page), follow=True)

    assert "a newer job of its key, has ended since your page was loaded" in page_messages(done)[0]
    assert Job.objects.count() == 2


def test_run_now_asks_once_a_requeue_has_made_the_child_wait_again(superuser):
    child = enqueue_job(parent := enqueue_job(), if_failed="run_anyway", run_after=DAY)
    finish_job(parent, FATAL)
    address = admin_url("job", "run_now", child.id)
    form = form_on_page(superuser.get(admin_url("job", "change", child.id)), address)
    parent.requeue()

    asked = superuser.post(address, form)

    assert job_states(child) == "waiting"
    assert asked.context["title"] == "Run this job without its parents?"
    superuser.post(address, form_data(asked))
    assert job_states(child) == "ready"


def test_run_again_works_although_the_keys_newest_job_has_ended_in_the_future(superuser, clock):
    finish_job(older := enqueue_job(**KEYED))
    finish_job(newest := enqueue_job(**KEYED))
    Job.objects.filter(pk=newest.id).update(finished_at=clock.now + timedelta(hours=1))
    address = admin_url("job", "run_again", older.id)

    superuser.post(address, form_data(superuser.get(address)))

    assert Job.objects.count() == 3
