"""The picture of a workflow on a job's page."""

import re
from html import unescape

import pytest
from django.contrib import admin

from django_backwave.admin import JobAdmin
from django_backwave.admin.jobs.detail import workflow_diagram
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.monitoring.reads import workflow
from tests.admin.conftest import admin_url
from tests.monitoring.support import visible_text
from tests.store.latches.support import enqueue_job, enqueue_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


@pytest.fixture(autouse=True)
def long_search_timeout(monkeypatch):
    monkeypatch.setattr(workflow, "MAX_SEARCH_SECONDS", 3600)


def update_jobs(results, **columns):
    Job.objects.filter(pk__in=[each.id for each in results]).update(**columns)
    return results


def graph_html(client, result):
    page = client.get(admin_url("job", "change", result.id)).text
    return "".join(re.findall('<h2 id="bw-workflow">.*?</h2>(.*?)</section>', page, re.DOTALL))


def ids_linked_from_counts(client, html):
    """Return the ids to which each count leads."""
    pages = [client.get(unescape(link)).context for link in re.findall('href="(.*?)"', html)]
    return [
        {str(job.pk) for job in (page["cl"].result_list if "cl" in page else [page["original"]])}
        for page in pages
    ]


def enqueue_chain(length):
    jobs = [enqueue_job()]
    for _ in range(length - 1):
        jobs.append(enqueue_job(jobs[-1]))
    return jobs


def test_diagram_shows_the_whole_workflow_with_failures_first(viewer):
    [fetch] = update_jobs([enqueue_job()], name="fetch", state=JobState.SUCCEEDED)
    parts = update_jobs(enqueue_jobs(5, fetch), name="resize", state=JobState.SUCCEEDED)
    dead = update_jobs(parts[3:], state=JobState.DEAD_LETTERED, finished_at="2026-03-01 12:00Z")
    [audit] = update_jobs([enqueue_job(fetch)], name="audit")
    [mail] = update_jobs(
        [enqueue_job([fetch, *parts], if_failed="cancel")], name="mail", state=JobState.WAITING
    )

    html = graph_html(viewer, audit)

    assert visible_text(html) == (
        "1 fetch 1 succeeded 2 resize 2 dead-lettered 3 succeeded this job audit 1 due "
        "3 mail after fetch , resize 1 waiting"
    )
    groups = ([fetch], dead, parts[:3], [audit], [mail])
    assert ids_linked_from_counts(viewer, html) == [{each.id for each in group} for group in groups]
    assert "If a parent fails, this job is cancelled." in graph_html(viewer, mail)
    assert graph_html(viewer, enqueue_job()) == ""


@pytest.mark.parametrize("side", ["parent", "child"])
def test_large_sibling_group_links_to_a_list_by_shared_parent_or_child(viewer, monkeypatch, side):
    monkeypatch.setattr(workflow_diagram, "MAX_SEARCH_IDS", 2)
    siblings = enqueue_jobs(4, enqueue_job() if side == "parent" else None)
    if side == "child":
        enqueue_job(siblings)
    enqueue_jobs(1)

    assert {each.id for each in siblings} in ids_linked_from_counts(viewer, graph_html(viewer, siblings[0]))


def test_long_chain_is_collapsed_except_for_the_current_and_the_failed_job(viewer):
    jobs = enqueue_chain(30)
    update_jobs(jobs[:9], state=JobState.SUCCEEDED), update_jobs(jobs[9:10], state=JobState.DEAD_LETTERED)

    assert visible_text(graph_html(viewer, jobs[-1])).replace("\N{EN DASH}", "-") == (
        "1-9 step 9 succeeded 10 step 1 dead-lettered 11-28 step 18 waiting 29 step 1 waiting "
        "30 this job step 1 waiting"
    )


def test_truncated_level_still_shows_the_failed_and_the_current_job(viewer):
    jobs = enqueue_jobs(12, enqueue_job())
    for number, job in enumerate(jobs):
        update_jobs([job], name=f"n{number:02}")
    update_jobs(jobs[10:11], state=JobState.QUARANTINED)

    text = visible_text(graph_html(viewer, jobs[11]))

    assert " 2 n10 1 quarantined n00 " in text
    assert text.endswith("n06 1 waiting this job n11 1 waiting and 3 more")


@pytest.mark.parametrize(("bound", "value"), [("MAX_JOBS", 3), ("MAX_SEARCH_SECONDS", -1)])
def test_diagram_says_when_the_workflow_is_too_large(viewer, monkeypatch, bound, value):
    middle = enqueue_chain(7)[3]
    assert "too large" not in graph_html(viewer, middle)

    monkeypatch.setattr(workflow, bound, value)

    assert "3 step 1 waiting The workflow is too large" in visible_text(graph_html(viewer, middle))


def test_hidden_and_pruned_jobs_are_left_out(viewer, monkeypatch):
    class Tenant(JobAdmin):
        def get_queryset(self, request):
            return super().get_queryset(request).exclude(name="theirs")

    pruned, first, hidden, last = enqueue_chain(4)
    update_jobs([hidden], name="theirs")
    Job.objects.filter(pk=pruned.id).delete()
    monkeypatch.setattr(admin.site.get_model_admin(Job), "__class__", Tenant)

    html = graph_html(viewer, first)

    assert ids_linked_from_counts(viewer, html) == [{first.id}, {last.id}]
    assert "theirs" not in html
    assert "pruned or hidden" in html


@pytest.mark.parametrize("most_ids", [50, 1], ids=["by id", "by parent"])
def test_ready_jobs_are_counted_by_phase(viewer, monkeypatch, most_ids):
    monkeypatch.setattr("django_backwave.admin.jobs.detail.workflow_diagram.MAX_SEARCH_IDS", most_ids)
    [fetch] = update_jobs([enqueue_job()], name="fetch", state=JobState.SUCCEEDED)
    parts = update_jobs(enqueue_jobs(6, fetch), name="resize")
    update_jobs(parts[:2], due_at="2999-01-01 00:00Z")
    update_jobs(parts[2:4], due_at="2999-01-01 00:00Z", failures=1)

    html = graph_html(viewer, fetch)

    assert visible_text(html).endswith("resize 2 due 2 retrying 2 scheduled")
    groups = ([fetch], parts[4:], parts[2:4], parts[:2])
    assert ids_linked_from_counts(viewer, html) == [{each.id for each in group} for group in groups]
