"""The list tells jobs apart, counts them, and selects them by wait, lane, time and tag; and discards them."""

import json
import re
from html import unescape

import pytest
from django.db import connection
from django.db.models import Q
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from django.utils.html import strip_tags

from django_backwave import JobState, operations
from django_backwave.admin.jobs.changelist import index_choice
from django_backwave.admin.jobs.changelist.list_cells import format_arguments
from django_backwave.admin.jobs.views import JobAdmin
from django_backwave.models import Action, Job
from django_backwave.monitoring.reads import job_list as reads
from tests.admin.conftest import (
    SECRETS,
    VIEW_PERMISSIONS,
    admin_url,
    job_with_secrets,
    page_messages,
    staff_client,
    without_retry_error_query,
)
from tests.admin.forms import confirm_all, form_data
from tests.store.latches.support import FATAL, enqueue_job, finish_job, job_states, sweep
from tests.support.factories import now_plus, ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

JOBS = admin_url("job", "changelist")


def visible_text(response):
    return " ".join(unescape(strip_tags(response.content.decode())).split())


def listed_ids(client, **query):
    return {str(job.pk) for job in client.get(JOBS, query).context["cl"].result_list}


def job_ids(*jobs):
    return {str(job.id) for job in jobs}


def job_in_lane(lane, **changes):
    return ready_job(state=JobState.WAITING, lane=lane, **changes)


def dead_letter(**options):
    job = enqueue_job(**options)
    finish_job(job, FATAL)
    return job


def restrict_admin_queryset(monkeypatch, **condition):
    everything = JobAdmin.get_queryset
    monkeypatch.setattr(JobAdmin, "visible", lambda *_: Q(**condition))
    monkeypatch.setattr(JobAdmin, "get_queryset", lambda *args: everything(*args).filter(**condition))


# Rows.


@pytest.mark.parametrize(
    ("payload", "line"),
    [
        ('{"args":[7,"é"],"kwargs":{"to":null}}', '7, "é", to=null'),
        (json.dumps({"args": ["a" * 99 + "z"], "kwargs": {"n": 1}}), f'"{"a" * 19}…{"a" * 17}z", n=1'),
        ('{"args":["\\ud800\\u202e"],"kwargs":{}}', '"\\ud800\\u202e"'),
        ('{"args":[],"kwargs":{"cut":"' + "x" * 500, '"cut":"' + "x" * 112 + "…"),
        ("[1]", "[1]"),
    ],
)
def test_arguments_are_one_short_line(payload, line):
    assert format_arguments("shop.pay", payload) == line


@pytest.mark.parametrize("page", ["changelist", "matching_requeue", "matching_discard", "discard"])
def test_arguments_and_messages_need_their_permission(superuser, page):
    job = job_with_secrets("dead")
    address = admin_url("job", page, *[job.pk] * (page == "discard"))

    shown = visible_text(superuser.get(address))
    with CaptureQueriesContext(connection) as sent:
        hidden = visible_text(
            staff_client("operator", *VIEW_PERMISSIONS, "cancel_job", "requeue_job").get(address)
        )

    assert [SECRETS["payload"] in shown, SECRETS["message"] in shown] == [True, True]
    assert ["OutOfStock" in hidden, "s3cret" in hidden] == [True, False]
    assert not re.search(
        r'["`](payload|message)["`]', " ".join(without_retry_error_query(each["sql"]) for each in sent)
    )


def test_a_row_shows_no_secrets_of_a_job_whose_page_is_refused(superuser, monkeypatch):
    job_with_secrets("dead")
    monkeypatch.setattr(JobAdmin, "has_view_permission", lambda self, request, obj=None: obj is None)

    assert "s3cret" not in visible_text(superuser.get(JOBS))


def test_rows_say_what_they_wait_for_in_a_fixed_number_of_queries(viewer):
    def scene():
        failed, fine = dead_letter(), enqueue_job()
        enqueue_job([fine, failed]), job_in_lane("mail/<b>"), dead_letter().discard()
        with CaptureQueriesContext(connection) as sent:
            return failed, visible_text(viewer.get(JOBS)), len(sent)

    operations.pause(queue="default")
    viewer.get(JOBS)
    (failed, text, few), _, (*_, many) = scene(), scene(), scene()

    assert f"after step …{failed.id[-8:]} (dead-lettered) and others" in text
    assert "in the lane mail/…; its queue is paused" in text
    assert "discardedValueError" in text
    assert many == few


def test_ids_in_the_reasons_are_links_unless_the_job_is_gone(viewer):
    parent = enqueue_job()
    child = enqueue_job(parent)
    link = f'See the job <a href="{admin_url("job", "change", parent.id)}">{parent.id}</a>.'
    assert link in viewer.get(admin_url("job", "change", child.id)).content.decode()

    Job.objects.filter(pk=parent.id).delete()
    assert (
        f"the job {parent.id}, which is gone"
        in viewer.get(admin_url("job", "change", child.id)).content.decode()
    )


# Counts.


def test_counts_are_capped(viewer, monkeypatch):
    monkeypatch.setattr(reads, "MAX_COUNTED", 2)
    enqueue_job(), enqueue_job(), enqueue_job(), dead_letter(), dead_letter()

    tabs = "0 waiting 2+ due 0 retrying 0 scheduled 0 running 0 succeeded 0 cancelled 2 dead"
    assert tabs in visible_text(viewer.get(JOBS))


def test_tab_counts_and_hints_do_not_reveal_jobs_hidden_by_get_queryset(superuser, monkeypatch):
    (
        enqueue_job(dead_letter(tags=["secret"]), queue_name="mine"),
        enqueue_job(queue_name="mine"),
        enqueue_job(),
        enqueue_job(),
    )
    restrict_admin_queryset(monkeypatch, queue="mine")

    text = visible_text(superuser.get(JOBS))
    assert "1 waiting 1 due 0 retrying 0 scheduled 0 running 0 succeeded 0 cancelled 0 dead" in text
    assert "after step" not in text
    hints = page_messages(superuser.get(JOBS, {"tag": "secrte", "error": "ValueErorr"}))
    assert [hint[:6] for hint in hints] == ["No rec", "No job"]
    monkeypatch.setattr(reads, "MAX_SCANNED", 1)
    monkeypatch.setattr("django_backwave.monitoring.reads.job_list.MAX_QUEUE_PRIORITY_PAIRS", 1)
    assert re.search(r"1 waiting [01]\+ due", visible_text(superuser.get(JOBS)))


# Filters.


def test_waits_filter_lists_jobs_by_their_reason_for_waiting(viewer, monkeypatch):
    due, later, limited = enqueue_job(), ready_job(run_after=now_plus(60)), job_in_lane("mail/a")
    behind, held = enqueue_job(due), enqueue_job(dead_letter())
    sweep()
    monkeypatch.setattr("django_backwave.admin.common.paging.MAX_SCANNED_ROWS", 2)
    dead_letter(), dead_letter()  # a search among the newest jobs would find only these
    expected = {"limited": [limited], "after": [behind, held], "held": [held], "due": [due], "later": [later]}

    for waits, jobs in expected.items():
        assert listed_ids(viewer, waits=waits) == job_ids(*jobs), waits
    assert listed_ids(viewer, state="waiting") == job_ids(limited, behind, held)
    assert (
        listed_ids(viewer, waits="due", state="waiting")
        == listed_ids(viewer, waits="limited", queue="x")
        == set()
    )
    assert (
        "Choose one of: due, later, limited, after, held."
        in page_messages(viewer.get(JOBS, {"waits": "x"}))[0]
    )


def test_waits_filter_is_capped_but_finds_all_jobs_with_a_name_filter(viewer, monkeypatch):
    monkeypatch.setattr(index_choice, "MAX_WAITING_IDS", 2)
    jobs = [job_in_lane("mail/a") for _ in range(4)]

    response = viewer.get(JOBS, {"waits": "limited"})

    assert len(response.context["cl"].result_list) == 2
    assert page_messages(response)[0].startswith("Only 2 of these jobs are shown.")
    assert (
        listed_ids(viewer, waits="limited", name="send")
        == listed_ids(viewer, state="waiting")
        == job_ids(*jobs)
    )


def test_lane_filter_lists_and_cancels_only_the_jobs_of_that_lane(superuser):
    flood = [job_in_lane("mail/a"), ready_job(lane="mail/a")]
    others = [job_in_lane("mail/ab"), job_in_lane("mail/A"), job_in_lane("mail/")]
    job_in_lane("mail2/a"), job_in_lane("mail.x/a")
    assert listed_ids(superuser, lane="mail") == job_ids(*flood, *others)
    assert listed_ids(superuser, lane="mail/a") == job_ids(*flood)

    confirm_all(superuser, admin_url("job", "matching_cancel") + "?lane=mail/a")

    assert listed_ids(superuser, state="cancelled") == job_ids(*flood)
    assert sum(operations.cancel_matching(lane="mail").counts.values()) == len(others)


def test_cancel_all_by_tag_is_uncapped_and_needs_view_payload(superuser, canceller, monkeypatch):
    monkeypatch.setattr("django_backwave.admin.common.filters.MAX_TAG_FILTER_RESULTS", 1)
    jobs = [enqueue_job(tags=[("customer", number)]) for number in ("7", "7", "8")]
    address = admin_url("job", "matching_cancel") + "?tag=customer%3D7"

    assert canceller.get(address).status_code == canceller.post(address).status_code == 400
    confirm_all(superuser, address)

    assert job_states(*jobs) == "cancelled cancelled ready"


def test_since_and_until_filter_on_the_listed_time_in_the_users_time_zone(viewer, clock):
    early, waits = dead_letter(), enqueue_job()
    late = enqueue_job()
    clock.advance(seconds=3600)
    finish_job(late, FATAL)
    due_late = enqueue_job()

    with timezone.override("Europe/Berlin"):  # noon is 13:00 there
        assert listed_ids(viewer, since="2026-03-01 14:00") == job_ids(late, due_late)
        assert listed_ids(viewer, until="2026-03-01 13:00:00 UTC") == job_ids(early, waits)
        assert listed_ids(viewer, since="2026-03-01 14:00", state="dead-lettered") == job_ids(late)
        assert listed_ids(viewer, since="2026-03-01", until="2026-03-01T14:00", state="ready") == job_ids(
            waits
        )
        for typed, rule in (
            ("01/03/2026", "year first"),
            ("0001-01-01", "year"),
            ("2026-10-25 02:30", "repeat"),
        ):
            assert rule in page_messages(viewer.get(JOBS, {"since": typed}))[0]


@pytest.mark.parametrize(
    ("query", "hint"),
    [
        ({"error": "ValueErorr"}, "Did you mean “ValueError”?"),
        ({"error": "Timeout"}, "No recent job has failed with “Timeout”."),
        ({"tag": "Custmer: 7"}, "No job has the tag “Custmer: 7”."),
        ({"tag": "customer=8"}, "No job has the tag “customer=8”."),
        ({"tag": "vip", "error": "ValueError", "state": "ready"}, ""),
    ],
)
def test_misspelt_error_or_tag_gets_a_hint_that_suggests_no_other_tag_value(superuser, query, hint):
    dead_letter(tags=["vip", "shop-1", ("customer", "7")])

    assert [hint in each for each in page_messages(superuser.get(JOBS, query))] == [True] * bool(hint)


# Discard.


def test_discard_button_discards_a_job_after_confirmation(canceller, viewer):
    job = dead_letter()
    enqueue_job(job)
    address = admin_url("job", "discard", job.id)
    assert address in canceller.get(admin_url("job", "change", job.id)).content.decode()
    assert address not in viewer.get(admin_url("job", "change", job.id)).content.decode()
    assert viewer.post(address).status_code == 403

    assert "This also cancels 1 job that comes next" in visible_text(canceller.get(address))
    assert (
        "The note must have 1 to 500"
        in page_messages(canceller.post(address, {"note": "x" * 501}, follow=True))[0]
    )
    assert job_states(job) == "dead-lettered"
    page = canceller.post(address, {"note": "<b>paid</b>"}, follow=True)

    assert re.search("and was discarded .* ago by canceller.*discarded: <b>paid</b>", visible_text(page))
    assert page_messages(canceller.post(address, follow=True))[0].startswith("Nothing was changed")


def test_discard_selected_discards_dead_letters_after_confirmation(canceller):
    ticked, other = [dead_letter(), enqueue_job()], dead_letter()
    form = {"action": "discard_selected", "index": 0, "_selected_action": sorted(job_ids(*ticked))}

    asked = canceller.post(JOBS, form)
    assert not Action.objects.exists()
    answer = form_data(asked) | {"_selected_action": form["_selected_action"], "note": "paid"}
    done = canceller.post(JOBS, answer, follow=True)

    assert asked.content.decode().count('name="_selected_action"') == 1
    assert page_messages(done) == ["1 discarded, 1 neither dead-lettered nor quarantined"]
    assert (job_states(*ticked, other), Action.objects.get().detail) == (
        "cancelled ready dead-lettered",
        "paid",
    )


def test_discard_all_keeps_its_note_and_skips_jobs_newer_than_the_confirmation(superuser, monkeypatch, clock):
    monkeypatch.setattr("django_backwave.admin.jobs.actions.bulk_operations.MAX_BATCHES", 1)
    monkeypatch.setattr("django_backwave.store.operate.bulk.BATCH_SIZE", 1)
    dead_letter(), clock.advance(seconds=1), dead_letter(), clock.advance(seconds=1)
    address = admin_url("job", "matching_discard") + "?state=dead-lettered&error=ValueError"
    form = form_data(superuser.get(address))
    late = dead_letter()

    refused = superuser.post(address, form | {"note": "\0"})
    response = superuser.post(address, form_data(refused) | {"note": "paid"})
    while response.status_code == 200:
        response = superuser.post(address, form_data(response) | {"note": response.context["note"]})

    assert "The note must be plain text" in page_messages(refused)[0]
    assert list(Action.objects.values_list("detail", flat=True)) == ["paid", "paid"]
    assert job_states(late) == "dead-lettered"
    assert "No job to change." in visible_text(
        superuser.get(admin_url("job", "matching_requeue"), {"state": "cancelled"})
    )


def test_requeue_from_a_stale_page_does_not_undo_a_discard(superuser):
    job = dead_letter()
    operations.discard([job.id])
    address = admin_url("job", "requeue", job.id)
    ticked = {"action": "requeue_selected", "index": 0, "_selected_action": [job.id]}

    assert "has been discarded" in page_messages(superuser.post(address, follow=True))[0]
    assert "because it was discarded" in page_messages(superuser.post(JOBS, ticked, follow=True))[0]
    assert job_states(job) == "cancelled"
    assert 'name="discarded"' in superuser.get(admin_url("job", "change", job.id)).text
    superuser.post(address, {"discarded": "1"})
    assert job_states(job) == "ready"


def test_wait_reasons_do_not_name_parents_hidden_from_the_user(superuser, monkeypatch):
    hidden, mine = dead_letter(), enqueue_job(queue_name="mine")
    child = enqueue_job([hidden, mine], queue_name="mine")
    restrict_admin_queryset(monkeypatch, queue="mine")

    page = visible_text(superuser.get(admin_url("job", "change", child.id)))

    assert "It depends on a job that you may not see." in page
    assert (f"the job {hidden.id}" in page, f"the job {mine.id}" in page) == (False, True)
