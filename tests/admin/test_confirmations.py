"""A confirmation covers exactly what happens, and the pages about a cancel are true."""

import re
from datetime import timedelta

import pytest

from django_backwave import JobState
from django_backwave.core.outcome import Failed
from django_backwave.models import Job
from tests.admin.conftest import admin_url, page_messages
from tests.admin.forms import form_data
from tests.store.latches.support import (
    FATAL,
    enqueue_job,
    finish_job,
    job_states,
    settle_job,
    start_job,
    sweep,
)
from tests.support.factories import ERROR

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock"), pytest.mark.repeat_on("postgres")]

JOBS = admin_url("job", "changelist")


def dead_letter(**options):
    finish_job(job := enqueue_job(**options), FATAL)
    return job


def ask(client, action, *jobs):
    return client.post(JOBS, {"action": action, "_selected_action": [job.id for job in jobs]}, follow=True)


def test_cancel_all_takes_only_the_counted_jobs_of_a_busy_queue(superuser):
    stays, ends, starts_later = enqueue_job(), enqueue_job(), enqueue_job()
    start_job(stays)
    ending = start_job(ends)
    address = admin_url("job", "matching_cancel") + "?state=running"
    page = superuser.get(address)
    settle_job(ending)
    start_job(starts_later)

    done = superuser.post(address, form_data(page), follow=True)

    assert page.context["total"] == "2 jobs"
    assert page_messages(done) == ["1 asked to stop, 1 left alone because it no longer matches"]
    assert [str(job.pk) for job in Job.objects.exclude(cancel_requested_at=None)] == [stays.id]


def test_a_post_without_a_count_asks_first(superuser):
    job = enqueue_job()

    page = superuser.post(admin_url("job", "matching_cancel"))

    assert page.context["total"] == "1 job"
    assert job_states(job) == "ready"


def test_cancel_all_and_requeue_all_count_the_descendants(superuser):
    parent = enqueue_job()
    enqueue_job([enqueue_job(parent) for _ in range(3)])
    query = f"?queue={parent.task.queue_name}"

    page = superuser.get(admin_url("job", "matching_cancel") + query)
    assert "This also cancels 4 jobs that come next." in page.text
    superuser.post(admin_url("job", "matching_cancel") + query, form_data(page))
    sweep()
    assert Job.objects.filter(state=JobState.CANCELLED).count() == 5

    page = superuser.get(admin_url("job", "matching_requeue") + query + "&state=cancelled")
    assert page.context["total"] == "1 job"
    assert "This also requeues 4 jobs that were cancelled" in page.text


def test_requeue_all_counts_only_the_jobs_that_it_requeues(superuser, clock):
    keyed = {"queue_name": "mail", "unique_for": "unfinished"}
    older, newer, busy = (dead_letter(key=key, **keyed) for key in "aab")
    expired = dead_letter()
    Job.objects.filter(pk=expired.id).update(expires_at=clock.now)
    unfinished = enqueue_job(key="b", **keyed)
    address = admin_url("job", "matching_requeue")
    page = superuser.get(address)
    unfinished.cancel()

    done = superuser.post(address, form_data(page), follow=True)

    left_out = (
        "1 skipped because its key has an unfinished generation, 1 left out because its key has a newer job, "
        "1 left out because it has expired (requeue it on its own page)"
    )
    assert (page.context["total"], left_out in page.text) == ("1 job", True)
    assert page_messages(done) == [f"1 requeued, {left_out}"]
    assert job_states(newer, older, busy, expired) == "ready" + " dead-lettered" * 3


@pytest.mark.parametrize("is_key_busy", [True, False])
def test_requeue_promises_descendants_only_if_their_parents_key_is_free(superuser, is_key_busy):
    keyed = {"queue_name": "mail", "key": "a", "unique_for": "unfinished"}
    parent = enqueue_job(**keyed)
    child = enqueue_job(parent, if_failed="cancel")
    finish_job(parent, FATAL)
    sweep()
    newer = enqueue_job(**keyed)
    if not is_key_busy:
        newer.cancel()

    page = ask(superuser, "requeue_selected", parent)
    superuser.post(JOBS, {"action": "requeue_selected", "_selected_action": [parent.id], "confirmed": "yes"})

    assert ("This also requeues 1 job" in page.text) is not is_key_busy
    assert job_states(parent, child) == ("dead-lettered cancelled" if is_key_busy else "ready waiting")


def test_requeue_of_ticked_jobs_asks_only_about_those_that_it_can_requeue(superuser, clock):
    keyed = {"queue_name": "mail", "unique_for": "unfinished"}
    older, newer, busy = (dead_letter(key=key, **keyed) for key in "aab")
    enqueue_job(key="b", **keyed)
    expired = dead_letter()
    Job.objects.filter(pk=expired.id).update(expires_at=clock.now)

    page = ask(superuser, "requeue_selected", older, newer, busy, expired)
    done = superuser.post(JOBS, form_data(page), follow=True)

    assert page.context["title"] == "Requeue 2 jobs?"
    assert page_messages(page) == [
        "1 skipped because its key has an unfinished generation, 1 left out because its key has a newer job"
    ]
    assert page_messages(done) == ["2 requeued"]
    assert job_states(newer, expired, older, busy) == "ready ready dead-lettered dead-lettered"
    assert ask(superuser, "requeue_selected", busy).redirect_chain == [(JOBS, 302)]


def test_run_again_asks_only_about_the_jobs_that_it_can_copy(superuser):
    keyed = {"queue_name": "mail", "unique_for": "unfinished"}
    older, newer, busy = (dead_letter(key=key, **keyed) for key in "aab")
    enqueue_job(key="b", **keyed)
    parent = enqueue_job()
    child = enqueue_job(parent, if_failed="cancel", key="c", **keyed)
    finish_job(parent, FATAL)
    sweep()

    page = ask(superuser, "run_again_selected", older, newer, busy, child)
    done = superuser.post(JOBS, form_data(page), follow=True)

    assert page.context["title"] == "Run 1 job again?"
    assert page_messages(page) == [
        "2 skipped because their keys have an unfinished generation, 1 whose parent has not succeeded"
    ]
    assert page_messages(done) == ["1 run again as a new generation"]


def test_discard_asks_only_about_the_jobs_that_can_be_discarded(superuser):
    dead, fails_later = dead_letter(), enqueue_job()

    page = ask(superuser, "discard_selected", dead, fails_later, enqueue_job())
    finish_job(fails_later, FATAL)
    superuser.post(JOBS, form_data(page))

    assert page.context["title"] == "Discard 1 job?"
    assert page_messages(page)[0].startswith("2 selected jobs are left out. Only dead-lettered")
    assert "They get None in place of its output" in page.text
    assert job_states(dead, fails_later) == "cancelled dead-lettered"


def test_run_again_asks_only_about_finished_jobs_with_a_key(superuser):
    others = dead_letter(), enqueue_job(key="b")

    assert ask(superuser, "run_again_selected", dead_letter(key="a"), *others).context["title"] == (
        "Run 1 job again?"
    )
    assert ask(superuser, "run_again_selected", *others).redirect_chain == [(JOBS, 302)]


def test_a_copy_of_a_job_that_has_run_warns_like_run_again(superuser):
    finish_job(done := enqueue_job())
    unstarted = enqueue_job()
    unstarted.cancel()

    pages = [superuser.get(admin_url("job", "enqueue", job.id)).text for job in (done, unstarted)]

    assert ["charged once more" in page for page in pages] == [True, False]


def test_cancel_of_a_job_that_has_run_says_so_and_shows_no_false_run_time(superuser, clock):
    finish_job(job := enqueue_job(max_attempts=5), Failed(ERROR))
    Job.objects.update(started_at=clock.now)
    clock.advance(hours=3)

    page = superuser.post(admin_url("job", "cancel", job.id), follow=True)

    assert page_messages(page) == [
        "The job was cancelled and will not run again. What its earlier attempts did is not undone."
    ]
    assert "Ran for" not in dict(page.context["page"].facts)
    assert "after 1 attempt" in superuser.get(JOBS).text


@pytest.mark.parametrize(
    ("verb", "form", "kept"),
    [
        ("reschedule", {"due_at": "0026-12-31T10:00"}, "0026-12-31T10:00"),
        ("reschedule", {"due_at": "2099-12-31T10:00"}, "2099-12-31T10:00"),
        ("move", {"priority": "700", "queue": "mail"}, "mail"),
    ],
)
def test_a_refused_form_keeps_what_was_typed(superuser, clock, verb, form, kept):
    job = enqueue_job()
    Job.objects.update(expires_at=clock.now + timedelta(hours=1))

    page = superuser.post(admin_url("job", verb, job.id), form, follow=True)

    assert re.search("cannot be|expires by then", page_messages(page)[0])
    assert f'value="{kept}"' in page.text
    assert 'class="module bw-operate" open' in page.text
