"""The table of queues, which the overview and the page *Queues* share."""

import re
from html import unescape

import pytest
from django.contrib import admin
from django.db import OperationalError

from django_backwave import operations
from django_backwave.admin import JobAdmin, queues
from django_backwave.core.outcome import Succeeded
from django_backwave.core.states import JobState
from django_backwave.models import Job, Pause
from django_backwave.monitoring.reads.metrics import Metrics
from tests.admin.conftest import admin_url, staff_client
from tests.monitoring import handlers
from tests.monitoring.support import OVERVIEW_URL, add_to_tally, dead_letter_id, visible_text
from tests.monitoring.why.support import register_live_worker
from tests.store.latches.support import sweep
from tests.support.factories import NOW, claimed_job, make_report, now_plus, ready_job, settle_reports

pytestmark = pytest.mark.django_db

QUEUES = admin_url("pause", "changelist")


@pytest.fixture(autouse=True)
def live_worker(db, clock):
    register_live_worker()


def queue_table_html(client, page):
    return re.search('id="bw-queues">(.*?)</section>', client.get(page).text, re.S)[1]


def queue_row_cells(client, page, queue):
    """Return the cells of a queue by their headings."""
    [found] = (
        each
        for each in queue_table_html(client, page).split("<tr>")
        if visible_text(each).startswith(f"{queue} ")
    )
    return dict(re.findall('data-label="(.+?)">(.*?)</td>', found.replace('data-label=""', "")))


def create_jobs_in_every_state(queue):
    """Make another number of jobs for each column."""
    failed, parent = dead_letter_id(queue="parents"), ready_job(queue="parents")
    child = handlers.atomic.using(queue_name=queue)
    makers = {
        "Due": lambda: ready_job(queue=queue),
        "Due later": lambda: ready_job(queue=queue, now=now_plus(60)),
        "Under limits": lambda: ready_job(queue=queue, state=JobState.WAITING, lane="a/"),
        "Held": lambda: child.using(after=failed).enqueue(),
        "After others": lambda: child.using(after=parent.pk).enqueue(),
        "Running": lambda: claimed_job(queue="new"),
        "Dead-lettered": lambda: dead_letter_id(queue="new"),
        "Quarantined": lambda: ready_job(queue=queue, state=JobState.QUARANTINED, finished_at=NOW),
        "Done, last hour": lambda: (
            settle_reports(make_report(claimed_job(queue="new"), Succeeded("1"))),
            add_to_tally(1, queue=queue),
        ),
    }
    numbers = dict(zip(makers, range(1, 10), strict=True))
    for label, make in makers.items():
        for _ in range(numbers[label]):
            make()
    Job.objects.filter(queue="new").update(queue=queue)
    sweep()  # as a worker does, so that the children learn of their failed parent
    return numbers | {"After others": numbers["After others"] + numbers["Held"]}


@pytest.mark.parametrize(("page", "use_tz"), [(OVERVIEW_URL, True), (QUEUES, False)])
def test_each_count_links_to_a_list_with_that_many_jobs(superuser, settings, page, use_tz):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Asia/Kolkata"
    ready_job(queue="a&b=c", state=JobState.SUCCEEDED, finished_at=now_plus(-7200))
    expected = create_jobs_in_every_state("a&b=c")

    links = {
        label: re.search('<a href="(.*?)">(.*?)</a>', cell).groups()
        for label, cell in queue_row_cells(superuser, page, "a&b=c").items()
    }

    assert {label: int(number) for label, (_, number) in links.items()} == expected
    lists = {label: superuser.get(unescape(address)) for label, (address, _) in links.items()}
    assert {label: len(each.context["cl"].result_list) for label, each in lists.items()} == expected


@pytest.mark.parametrize("page", [OVERVIEW_URL, QUEUES])
def test_a_queue_has_all_its_badges(superuser, page):
    dead_letter_id(queue="mail")
    operations.pause(queue="mail")

    assert re.search("mail (Charts )?dead letters paused 0", visible_text(queue_table_html(superuser, page)))


@pytest.mark.parametrize("page", [OVERVIEW_URL, QUEUES])
def test_columns_stand_under_the_state_of_their_jobs(superuser, page):
    ready_job()

    states, columns, *_ = queue_table_html(superuser, page).split("</tr>")

    spans = re.findall(r'colspan="(\d)">(?:<span>)?(\w*)', states)
    above = [state for width, state in spans for _ in range(int(width))]
    headings = zip(re.findall("<th .*?>(.*?)</th>", columns), above, strict=True)
    assert {column: state for column, state in headings if state} == {
        "Due": "Ready",
        "Due later": "Ready",
        "Under limits": "Waiting",
        "After others": "Waiting",
        "Held": "Waiting",
    }


def test_counts_are_not_links_without_view_job():
    ready_job(queue="mail")

    assert visible_text(
        queue_row_cells(client := staff_client("ada", "view_pause"), QUEUES, "mail")["Due"]
    ).startswith("1 ")
    assert not re.search("<a |<form", queue_table_html(client, QUEUES))


def test_truncated_table_still_shows_a_paused_queues_resume_button(superuser, monkeypatch):
    monkeypatch.setattr(queues, "MAX_QUEUES", 1)
    for queue in "abc":
        dead_letter_id(queue=queue)
    operations.pause(queue="z")

    assert re.search("Resume z .* and 2 more$", visible_text(queue_table_html(superuser, QUEUES)))


def test_a_project_may_give_the_page_another_title(rf, admin_user):
    request = rf.get(QUEUES)
    request.user = admin_user

    page = admin.site.get_model_admin(Pause).changelist_view(request, {"title": "Our queues"})

    assert "<h1>Our queues</h1>" in page.rendered_content


def limit_the_jobs(monkeypatch):
    class Tenant(JobAdmin):
        def get_queryset(self, request):
            return super().get_queryset(request).filter(queue="mine")

    monkeypatch.setitem(admin.site._registry, Job, Tenant(Job, admin.site))


def break_the_count(monkeypatch):
    def backlogs(*_):
        raise OperationalError("disk I/O error")

    monkeypatch.setattr(Metrics, "backlogs", backlogs)


@pytest.mark.parametrize("cause", [limit_the_jobs, break_the_count])
def test_queues_can_be_paused_when_counts_are_unavailable(superuser, monkeypatch, cause):
    dead_letter_id(queue="mail"), ready_job(queue="mail")
    cause(monkeypatch)

    assert "mail Pause mail" in visible_text(queue_table_html(superuser, QUEUES))
    assert not re.search(r"\d", visible_text(queue_table_html(superuser, QUEUES)))
    assert ("backwave_doctor" in superuser.get(QUEUES).text) == (cause is break_the_count)

    superuser.post(admin_url("pause", "pause"), {"kind": "queue", "target": "mail"})
    assert Pause.objects.get().target == "mail"
    assert "mail paused Resume mail" in visible_text(queue_table_html(superuser, QUEUES))
