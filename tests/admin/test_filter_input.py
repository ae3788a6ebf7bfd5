"""Filters, the search and the pause form take what people type, and say so when they can't."""

import pytest

from django_backwave import JobState, operations
from django_backwave.core.outcome import ErrorInfo, Failed
from django_backwave.models import Job, Pause
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.operate import bulk
from tests.admin.conftest import admin_url, page_messages
from tests.admin.forms import confirm_all
from tests.support.factories import (
    NOW,
    claimed_job,
    job_row,
    job_with_expired_lease,
    make_report,
    ready_job,
    settle_reports,
)

pytestmark = pytest.mark.django_db


def get_job_list(client, **query):
    return client.get(admin_url("job", "changelist"), query)


def listed_jobs(response):
    return set(response.context["cl"].result_list)


def dead_letter(error, message=""):
    job = claimed_job(max_attempts=1)
    settle_reports(make_report(job, Failed(ErrorInfo(class_path=error, message=message, traceback=""))))
    return job_row(job)


@pytest.mark.parametrize("state", ["dead_lettered", "DEAD_LETTERED", " dead lettered"])
def test_state_filter_ignores_case_and_separators(superuser, state):
    wanted, _ = dead_letter("OSError"), ready_job()

    assert listed_jobs(get_job_list(superuser, state=state, queue=f"“{wanted.queue}”")) == {wanted}


@pytest.mark.parametrize(
    "query",
    [
        {"state": "failed"},
        {"name": "x" * 300},
        {"queue": "a\0"},
        {"error": "OSError: s"},
        {"tag": "\0"},
        {"key": "\0"},
    ],
)
def test_invalid_filter_value_lists_no_jobs_and_disables_cancel_all(superuser, query):
    ready_job()

    response = get_job_list(superuser, **query)

    assert listed_jobs(response) == set()
    assert f"The filter by {next(iter(query))} can't use" in page_messages(response)[0]
    assert "Cancel all" not in response.text
    assert superuser.post(admin_url("job", "matching_cancel"), query_params=query).status_code == 400


def test_misspelt_queue_filter_suggests_the_known_queue(superuser):
    ready_job(queue="parcels")

    response = get_job_list(superuser, queue="Parcels")

    assert page_messages(response) == ["“Parcels” is not a known name. Did you mean “parcels”?"]
    assert '<a href="?queue=parcels">parcels</a>' in response.text
    assert listed_jobs(get_job_list(superuser, queue='""')) == set()


def test_search_extracts_job_ids_from_pasted_text(superuser):
    one, two, other = ready_job(), ready_job(), ready_job(queue="other")

    assert listed_jobs(get_job_list(superuser, q=f"action=attempt_ended job={one.pk} attempt=1")) == {one}
    assert listed_jobs(get_job_list(superuser, q=f'["{one.pk}", "{two.pk.hex.upper()}"]')) == {one, two}
    assert listed_jobs(get_job_list(superuser, q=f"…{one.pk.hex[-8:]} {two.pk}")) == {one, two}
    assert listed_jobs(get_job_list(superuser, q=other.pk.hex[-8:], queue="default")) == set()
    assert "a whole word or number" in get_job_list(superuser, q="<send").text
    assert (
        "up to 50 ids" in page_messages(get_job_list(superuser, q=" ".join(f"{n:08}" for n in range(51))))[0]
    )


def test_dead_letters_show_their_error_class_and_can_be_filtered_by_it(viewer):
    order, customer = (
        dead_letter("shop.models.Order.DoesNotExist", "s3cret"),
        dead_letter("shop.Customer.DoesNotExist"),
    )
    crashed = job_row(job_with_expired_lease(max_attempts=1))
    expire(jitter=float, using="default", now=NOW)

    page = get_job_list(viewer).text

    assert '<a href="?state=dead-lettered&amp;error=Order.DoesNotExist">' in page
    assert ">AttemptAbandoned</a>" in page
    assert "s3cret" not in page
    assert (order.cause, customer.cause) == ("Order.DoesNotExist: s3cret", "Customer.DoesNotExist")
    found = {
        "Order.DoesNotExist": {order},
        "shop.Customer.DoesNotExist": {customer},
        "AttemptAbandoned": {crashed},
    }
    for error in (*found, "DoesNotExist", "Order", "order.doesnotexist"):
        assert listed_jobs(get_job_list(viewer, error=error)) == found.get(error, set()), error
    operations.requeue_matching(error="Order.DoesNotExist")
    assert Job.objects.get(state=JobState.READY) == order


def test_requeue_all_finds_its_jobs_below_any_number_of_newer_ones(superuser, monkeypatch):
    wanted, other = dead_letter("shop.Timeout"), dead_letter("shop.Declined")
    for _ in range(10):
        ready_job()
    monkeypatch.setattr(bulk, "PAGE_SIZE", 3)
    monkeypatch.setattr("django_backwave.admin.jobs.actions.bulk_operations.MAX_SCANS", 1)
    address = admin_url("job", "matching_requeue") + "?state=dead_lettered&error=Timeout"

    asked = superuser.get(address).context
    done = confirm_all(superuser, address, follow=True)

    assert (asked["total"], page_messages(done)) == ("1 job", ["1 requeued"])
    assert (job_row(wanted).state, job_row(other).state) == (JobState.READY, JobState.DEAD_LETTERED)


@pytest.mark.parametrize(
    ("typed", "paused", "level", "said"),
    [
        ("“parcels”\u200b", ["parcels"], "success", "The queue parcels is paused."),
        ("Parcels", ["Parcels"], "warning", "Did you mean “parcels”?"),
        ("“”", [], "error", "For example: default"),
    ],
)
def test_pause_form_cleans_and_validates_the_typed_queue_name(superuser, typed, paused, level, said):
    ready_job(queue="parcels")

    response = superuser.post(admin_url("pause", "pause"), {"kind": "queue", "typed": typed}, follow=True)

    [message] = response.context["messages"]
    assert (message.level_tag, [pause.target for pause in Pause.objects.all()]) == (level, paused)
    assert said in str(message)
