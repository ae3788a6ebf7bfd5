"""Pages by key: every row once, there and back, for every filter; nothing is counted."""

from __future__ import annotations

import re
from html import unescape

import pytest
from django.contrib.admin import SimpleListFilter
from django.contrib.admin.sites import site
from django.test import RequestFactory

from django_backwave.admin.common import paging
from django_backwave.admin.jobs.views import JobAdmin
from django_backwave.core.states import JobState
from django_backwave.models import Job
from tests.admin.conftest import admin_url, page_messages, uncapped_counts
from tests.support.factories import NOW, claimed_job, now_plus, ready_job

pytestmark = pytest.mark.django_db

JOBS = "/admin/django_backwave/job/"


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(JobAdmin, "list_per_page", 4)


def fetch_page(client, address):
    """Return the ids on a page, and where its two links lead."""
    response = client.get(address)
    assert response.status_code == 200
    page = response.content.decode()
    links = {
        rel: unescape(found[1])
        for rel in ("prev", "next")
        if (found := re.search(rf'rel="{rel}" href="([^"]*)"', page))
    }
    ids = [job.pk for job in response.context["cl"].result_list]
    return ids, links.get("prev"), links.get("next")


def walk_pages(client, query=""):
    """Follow the links to the end and back to the beginning; return the pages there and back."""
    there, address = [], JOBS + query
    while True:
        ids, _, following = fetch_page(client, address)
        there.append(ids)
        if following is None:
            break
        address = JOBS + following
        assert len(there) < 50
    back = []
    while True:
        ids, before, _ = fetch_page(client, address)
        back.append(ids)
        if before is None:
            return there, back[::-1]
        address = JOBS + before
        assert len(back) < 50


def flatten(pages):
    return [row for page in pages for row in page]


def job_ids_sorted_by(key, *, reverse=True, **filters):
    rows = Job.objects.filter(**filters)
    return [job.pk for job in sorted(rows, key=lambda job: (key(job), job.pk), reverse=reverse)]


@pytest.fixture
def jobs_of_each_kind(db):
    """Make a few jobs of each kind; many of them share an instant."""
    for number in range(3):
        for queue in ("mail", "reports"):
            for priority in (0, 5):
                ready_job(queue=queue, priority=priority, run_after=now_plus(number // 2))
        for state in (JobState.SUCCEEDED, JobState.CANCELLED):
            for _ in range(2):
                ready_job(
                    state=state, finished_at=now_plus(number // 2), queue="mail", name=f"shop.job_{number}"
                )
        claimed_job(lease=60 + number // 2)


QUERIES = {
    "": (lambda job: job.pk, True, {}),
    "?state=succeeded": (lambda job: job.finished_at, True, {"state": 3}),
    "?state=ready": (lambda job: job.due_at, False, {"state": 1}),
    "?state=ready&queue=mail": (lambda job: job.due_at, False, {"state": 1, "queue": "mail"}),
    "?state=ready&name=receipt": (lambda job: job.due_at, False, {"state": 1}),
    "?state=running": (lambda job: job.lease_expires_at, False, {"state": 2}),
    "?state=cancelled&queue=mail": (lambda job: job.finished_at, True, {"state": 4}),
    "?state=waiting": (lambda job: job.pk, True, {"state": 0}),
    "?queue=mail": (lambda job: job.pk, True, {"queue": "mail"}),
    "?name=job_1": (lambda job: job.pk, True, {"name": "shop.job_1"}),
    "?name=job_1&queue=mail&state=succeeded": (
        lambda job: job.finished_at,
        True,
        {"name": "shop.job_1", "state": 3},
    ),
}


#: The plain run walks each list once: these with a window that ends pages early, the others with a wide one.
NARROW = {"?state=ready&name=receipt", "?state=cancelled&queue=mail", "?name=job_1"}


@pytest.mark.parametrize(
    ("query", "window"),
    [
        pytest.param(
            query, window, marks=() if window == (8 if query in NARROW else 50_000) else pytest.mark.slow
        )
        for query in QUERIES
        for window in (50_000, 8, 5)
    ],
)
def test_paging_forward_and_backward_covers_every_row(
    superuser, jobs_of_each_kind, monkeypatch, query, window
):
    """Whether or not the window ends a page early, no row is missed, and none comes twice."""
    monkeypatch.setattr(paging, "MAX_SCANNED_ROWS", window)
    key, reverse, filters = QUERIES[query]

    there, back = walk_pages(superuser, query)

    expected = job_ids_sorted_by(key, reverse=reverse, **filters)
    assert flatten(there) == expected
    assert set(flatten(back)) == set(expected)
    if window == 50_000:
        assert back[-1] == there[-1]
        assert flatten(back[1:]) == flatten(there)[-len(flatten(back[1:])) or len(expected) :]


class UrgentListFilter(SimpleListFilter):
    """What a project may add to the filters."""

    title = parameter_name = "urgent"

    def lookups(self, request, model_admin):
        return [("yes", "yes")]

    def queryset(self, request, queryset):
        return queryset.filter(priority=5) if self.value() else None


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [
        "&queue=mail",
        "&state=ready&name=send",
        "",
        "&state=ready",
    ],
)
def test_pagination_works_with_a_custom_list_filter(superuser, jobs_of_each_kind, monkeypatch, query):
    monkeypatch.setattr(JobAdmin, "list_filter", (*JobAdmin.list_filter, UrgentListFilter))

    there, back = walk_pages(superuser, f"?urgent=yes{query}")

    queues = ["mail"] if "mail" in query else ["mail", "reports"]
    urgent = Job.objects.filter(priority=5, queue__in=queues).values_list("pk", flat=True)
    assert sorted(flatten(there)) == sorted(urgent)
    assert back == there
    assert flatten(walk_pages(superuser, f"?{query}")[0]) != flatten(there)


def test_previous_link_returns_the_same_page_after_a_new_job_arrives(superuser, jobs_of_each_kind):
    first, _, following = fetch_page(superuser, JOBS)
    second, before, _ = fetch_page(superuser, JOBS + following)
    newer = ready_job()

    assert fetch_page(superuser, JOBS + before)[0] == first
    assert fetch_page(superuser, JOBS)[0] == [newer.pk, *first[:3]]
    assert len(second) == 4


def test_ready_list_pages_by_id_with_too_many_queue_priority_pairs(superuser, jobs_of_each_kind, monkeypatch):
    monkeypatch.setattr("django_backwave.admin.jobs.changelist.index_choice.MAX_QUEUE_PRIORITY_PAIRS", 3)

    there, _ = walk_pages(superuser, "?state=ready")

    assert flatten(there) == job_ids_sorted_by(lambda job: job.pk, state=1)


def test_page_cut_short_by_the_scan_limit_offers_search_further(superuser, monkeypatch):
    monkeypatch.setattr(paging, "MAX_SCANNED_ROWS", 3)
    hit = ready_job(name="shop.rare")
    for _ in range(5):
        ready_job()

    response = superuser.get(f"{JOBS}?name=rare")
    assert "0 found. You can search further." in response.content.decode()
    assert "Search further" in response.content.decode()
    assert flatten(walk_pages(superuser, "?name=rare")[0]) == [hit.pk]


def test_job_list_runs_no_uncapped_count_query(superuser, jobs_of_each_kind, django_assert_max_num_queries):
    for query in QUERIES:
        with django_assert_max_num_queries(40) as queries:
            superuser.get(JOBS + query)
        assert not uncapped_counts(each["sql"] for each in queries.captured_queries)


def test_search_by_the_whole_id(superuser, jobs_of_each_kind):
    job = ready_job()

    for text in (str(job.pk), job.pk.hex, f" {job.pk} "):
        assert fetch_page(superuser, f"{JOBS}?q={text}")[0] == [job.pk]
    response = superuser.get(f"{JOBS}?q=receipts")
    assert list(response.context["cl"].result_list) == []
    assert "a whole word or number" in response.content.decode()


@pytest.mark.parametrize(
    "query",
    [
        "state=nonsense",
        "after=nonsense",
        "after=~nonsense",
        "before=2026-01-01T00:00:00Z~0190a0a0-0000-7000-8000-000000000000",
        "state=succeeded&after=~0190a0a0-0000-7000-8000-000000000000",
        "state=succeeded&after=2026-01-01~0190a0a0-0000-7000-8000-000000000000x",
        "state=succeeded&after=0001-01-01T00:00:00%2B14:00~0190a0a0-0000-7000-8000-000000000000",
        "queue=%00",
        "name=%00",
    ],
)
def test_invalid_cursor_or_filter_in_the_url_shows_a_message(superuser, query):
    response = superuser.get(f"{JOBS}?{query}")

    assert [message.level_tag for message in response.context["messages"]] == [
        "warning" if "after=" in query or "before=" in query else "error"
    ]


def test_unused_django_changelist_parameters_return_200(superuser, jobs_of_each_kind):
    for query in ("p=3", "o=1.-2", "all=", "_facets=True", "_popup=1", "e=1"):
        assert superuser.get(f"{JOBS}?{query}").status_code == 200


def test_queue_suggestions_come_from_ready_jobs_and_workers(superuser, jobs_of_each_kind):
    ready_job(state=JobState.SUCCEEDED, queue="ended-only")

    page = superuser.get(JOBS).content.decode()

    assert '<option value="mail">' in page
    assert '<option value="ended-only"' not in re.sub("<td.*?</td>", "", page)


def test_autocomplete_paginator_returns_one_page_in_one_query(
    superuser, jobs_of_each_kind, django_assert_max_num_queries
):
    """Another app's admin may point at jobs; its autocomplete shows one page, named without secrets."""
    paginator = site.get_model_admin(Job).get_paginator(
        RequestFactory().get("/"), Job.objects.order_by("pk"), 5
    )

    with django_assert_max_num_queries(1):
        page = paginator.page(7)
        assert (len(page.object_list), page.has_next(), paginator.count, paginator.num_pages) == (
            5,
            False,
            5,
            1,
        )


#: The field of another app that the autocomplete is for.
EXPORT_S_JOB = "app_label=app&model_name=export&field_name=job"


def test_autocomplete_leaves_no_messages_behind(superuser):
    """It asks at each key that is pressed, and the next page of the admin would show them all."""
    job = ready_job()

    for text in ("", "0", "01", str(job.pk)):
        response = superuser.get(f"/admin/autocomplete/?{EXPORT_S_JOB}&term={text}")
        found = [each["id"] for each in response.json()["results"]]
        assert found == ([str(job.pk)] if text in ("", str(job.pk)) else [])

    assert page_messages(superuser.get(JOBS)) == []


def test_lease_list_pagination_shows_each_lease_once(superuser, monkeypatch):
    from django_backwave.admin.leases import LeaseAdmin

    monkeypatch.setattr(LeaseAdmin, "list_per_page", 2)
    jobs = [claimed_job(lease=60 + number, now=NOW) for number in range(5)]

    seen, address = [], admin_url("lease", "changelist")
    while address:
        ids, _, following = fetch_page(superuser, address)
        seen += ids
        address = following and admin_url("lease", "changelist") + following

    assert seen == [job.job_id for job in jobs]
