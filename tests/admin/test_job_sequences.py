"""A job's sequence in the admin."""

import re
from html import unescape

import pytest

from django_backwave.testing import run_jobs
from tests.admin.conftest import admin_url
from tests.admin.forms import confirm_all
from tests.monitoring.support import OVERVIEW_URL
from tests.store.sequences.support import job_states, plain, planned_errors

pytestmark = pytest.mark.django_db


def link(page, text):
    [href] = re.findall(f'href="([^"]*)"[^>]*>{re.escape(text)}<', page)
    return unescape(href)


def test_a_jobs_page_leads_to_all_jobs_of_its_sequence(superuser):
    jobs = [plain.enqueue("a b+c") for _ in range(3)]
    plain.enqueue("other")
    run_jobs(limit=1)

    listing = superuser.get(link(superuser.get(admin_url("job", "change", jobs[0].id)).text, "c:a b+c"))

    assert {str(job.pk) for job in listing.context["cl"].result_list} == {job.id for job in jobs}


def test_a_held_job_offers_to_requeue_or_discard_the_dead_letter(superuser, viewer):
    head, second = plain.enqueue("a"), plain.enqueue("a")
    planned_errors.append("dead")
    run_jobs(raise_errors=False)

    page = superuser.get(admin_url("job", "change", second.id)).text

    assert admin_url("job", "requeue", head.id) in page
    assert link(page, "Discard that job…") == admin_url("job", "discard", head.id)
    assert "Discard that job" not in viewer.get(admin_url("job", "change", second.id)).text
    assert "Jobs that wait because of it: 1." in superuser.get(OVERVIEW_URL).text


def test_run_now_is_hidden_and_refused_for_a_job_waiting_in_a_sequence(superuser):
    _, second = plain.enqueue("a"), plain.enqueue("a")
    run_now = admin_url("job", "run_now", second.id)

    assert run_now not in superuser.get(admin_url("job", "change", second.id)).text
    assert "Nothing was changed: the job waits" in superuser.post(run_now, follow=True).text
    assert job_states(second) == ["waiting"]


@pytest.mark.parametrize("page_kind", ["job", "selected", "matching"])
def test_a_discard_page_names_the_continuing_sequence_and_links_to_its_cancel(page_kind, superuser):
    deposit, alone, payout = (plain.enqueue(customer) for customer in ("<a> &b", "alone", "<a> &b"))
    planned_errors.extend(["dead", "dead"])
    run_jobs(raise_errors=False)
    _, other = plain.enqueue("other"), plain.enqueue("other")
    if page_kind == "selected":
        form = {"action": "discard_selected", "_selected_action": [deposit.id, alone.id, other.id]}
        page = superuser.post(admin_url("job", "changelist"), form).text
    elif page_kind == "job":
        page = superuser.get(admin_url("job", "discard", deposit.id)).text
    else:
        page = superuser.get(admin_url("job", "matching_discard")).text

    assert "These sequences will continue" in page
    assert "<bdi>c:&lt;a&gt; &amp;b</bdi>" in page
    confirm_all(superuser, link(page, "Cancel its waiting jobs…"))

    assert job_states(deposit, payout, other) == ["dead-lettered", "cancelled", "waiting"]
    assert "will continue" not in superuser.get(admin_url("job", "discard", deposit.id)).text


def test_cancel_all_is_offered_for_a_sequence_and_cancels_only_that(superuser):
    jobs = [plain.enqueue(customer) for customer in "aab"]

    page = superuser.get(admin_url("job", "changelist"), {"sequence": "c:a"}).text
    confirm_all(superuser, link(page, "Cancel all…"))

    assert job_states(*jobs) == ["cancelled", "cancelled", "ready"]


def test_the_search_finds_a_sequences_name(superuser):
    job, _ = (plain.using(sequence=name).enqueue("a") for name in ("account:7", "account:70"))

    listing = superuser.get(admin_url("job", "changelist"), {"q": "account:7"})

    assert [str(each.pk) for each in listing.context["cl"].result_list] == [job.id]
