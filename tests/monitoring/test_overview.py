"""The overview's rules at their thresholds, its numbers, and who may see what."""

import re
from functools import partial
from html import unescape

import pytest
from django.contrib import admin
from django.db import connection
from django.db.models import Value

from django_backwave import conf, operations
from django_backwave.admin import JobAdmin, WorkerAdmin
from django_backwave.admin.overview import query_options
from django_backwave.core.states import JobState
from django_backwave.models import Job, Pause, Tally, Worker
from django_backwave.monitoring.findings import Concern
from django_backwave.monitoring.needs_attention import root_causes_only
from django_backwave.monitoring.reads import metrics
from django_backwave.store import tally
from tests.admin.conftest import admin_url, staff_client
from tests.admin.forms import confirm_all
from tests.features.schedules.support import declare_task_schedule, start_scheduler
from tests.monitoring import handlers
from tests.monitoring.support import (
    OVERVIEW_URL,
    add_to_tally,
    dead_letter_id,
    overview_lines,
    scrape_metrics,
    table_locked,
    visible_text,
)
from tests.monitoring.why.support import JOB_NAME, register_live_worker
from tests.support.factories import FAILED, NOW, claimed_job, make_report, now_plus, ready_job, settle_reports

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def live_worker(db, clock):
    register_live_worker()


def section_text(client, name, query=""):
    return visible_text(
        re.search(f'id="bw-{name}">(.*?)</section>', client.get(OVERVIEW_URL + query).text, re.S)[1]
    )


def create_backdated_pause(seconds, **what):
    operations.pause(**what)
    Pause.objects.update(at=now_plus(-seconds))


def tally_failures(earlier, lately, done=0, ago=59):
    settle_reports(make_report(claimed_job(queue="default"), FAILED))
    add_to_tally(earlier, "ValueError", ago=ago), add_to_tally(lately, "ValueError"), add_to_tally(done)


def create_released_job_in_busy_queue(cause):
    (
        ready_job(now=now_plus(-600)),
        add_to_tally(1),
        Job.objects.update(first_due_at=now_plus(-600), cause=cause),
    )


def waiting_and_running_jobs(seconds, *, progress=None, usual=None):
    """A job has waited for ten minutes, and another has run for so long."""
    claimed_job(queue="default"), Job.objects.update(started_at=now_plus(-seconds), timeout_seconds=10**6)
    if progress is not None:
        at = now_plus(-progress).isoformat()
        Job.objects.update(progress={"done": 1, "total": None, "message": "", "at": at})
    if usual:
        add_to_tally(3, seconds=usual, ago=600)
    ready_job(now=now_plus(-600))


def create_unresponsive_worker(seconds):
    register_live_worker("gone", now=now_plus(-seconds))
    claimed_job(worker="gone")


CASES = {
    "nothing": (lambda: None, []),
    "no worker": (lambda: register_live_worker(now=now_plus(-30)), ["unserved"]),
    "given up last week": (lambda: dead_letter_id(now=now_plus(-7 * 86400)), ["given-up given-up"]),
    "given up and failing": (
        lambda: (dead_letter_id(), add_to_tally(10, "ValueError")),
        ["given-up given-up"],
    ),
    "quarantined": (lambda: ready_job(state=6, finished_at=NOW), ["given-up set-aside"]),
    "keeps failing": (lambda: tally_failures(9, 1), ["failing retry"]),
    "one success": (lambda: tally_failures(9, 1, done=1), []),
    "nine failures": (lambda: tally_failures(8, 1), []),
    "has only begun to fail": (lambda: tally_failures(99, 1, ago=29), []),
    "has stopped failing": (lambda: tally_failures(99, 0), []),
    "late": (lambda: (ready_job(now=now_plus(-121)), ready_job(priority=5)), ["late behind"]),
    "due for two minutes": (lambda: ready_job(now=now_plus(-120)), []),
    "busy": (lambda: (ready_job(now=now_plus(-3 * 3600)), add_to_tally(1, ago=2)), []),
    "busy, with a job that was claimed ahead": (lambda: create_released_job_in_busy_queue(""), []),
    "busy, with a job that can't start": (
        lambda: create_released_job_in_busy_queue("no runner"),
        ["late not-known"],
    ),
    "busy for too long": (
        lambda: (ready_job(now=now_plus(-3 * 3600 - 1)), add_to_tally(1)),
        ["late not-known"],
    ),
    "busy until lately": (
        lambda: (ready_job(now=now_plus(-600)), add_to_tally(1, ago=3)),
        ["late not-known"],
    ),
    "another queue is busy": (
        lambda: (ready_job(now=now_plus(-600)), add_to_tally(1, queue="x")),
        ["late not-known"],
    ),
    "a job has just started": (lambda: waiting_and_running_jobs(120), []),
    "a job runs without a word": (lambda: waiting_and_running_jobs(121), ["late not-known"]),
    "a job reports progress": (lambda: waiting_and_running_jobs(9999, progress=120), []),
    "a job reported progress": (lambda: waiting_and_running_jobs(9999, progress=121), ["late not-known"]),
    "a job takes its usual time": (lambda: waiting_and_running_jobs(720, usual=300), []),
    "a job takes unusually long": (lambda: waiting_and_running_jobs(721, usual=300), ["late not-known"]),
    "late in a paused queue": (
        lambda: (ready_job(now=now_plus(-999)), create_backdated_pause(3600, queue="default")),
        [],
    ),
    "late with a paused name": (
        lambda: (ready_job(now=now_plus(-999)), create_backdated_pause(1, name=JOB_NAME)),
        [],
    ),
    "late behind a paused name": (
        lambda: (
            ready_job(name="x", now=now_plus(-999)),
            ready_job(now=now_plus(-700)),
            create_backdated_pause(1, name="x"),
        ),
        ["late not-known"],
    ),
    "long pause": (
        lambda: (ready_job(), create_backdated_pause(3601, queue="default")),
        ["paused queue-paused"],
    ),
    "long pause of a name": (
        lambda: (ready_job(), create_backdated_pause(3601, name=JOB_NAME)),
        ["paused name-paused"],
    ),
    "unserved": (
        lambda: (register_live_worker(queues=["x"]), ready_job(now=now_plus(-121))),
        ["unserved queue-unserved"],
    ),
    "unserved for a moment": (
        lambda: (register_live_worker(queues=["x"]), ready_job(now=now_plus(-120))),
        [],
    ),
    "late without any worker": (
        lambda: (register_live_worker(now=now_plus(-30)), ready_job(now=now_plus(-999))),
        ["unserved"],
    ),
    "unserved, not due": (lambda: (register_live_worker(queues=["x"]), ready_job(now=now_plus(1))), []),
    "unserved lane": (
        lambda: (register_live_worker(queues=["x"]), ready_job(state=0, lane="a/", now=now_plus(-121))),
        ["unserved queue-unserved"],
    ),
    "unknown name": (lambda: ready_job(name="x"), ["unserved name-unknown"]),
    "silent": (lambda: create_unresponsive_worker(30), ["silent worker-silent"]),
    "not yet silent": (lambda: create_unresponsive_worker(29), []),
    "gone without leases": (lambda: register_live_worker("gone", now=now_plus(-99)), []),
}


@pytest.mark.parametrize("case", CASES)
def test_each_problem_on_the_overview_links_to_its_reason(superuser, case):
    make, expected = CASES[case]
    make()
    assert overview_lines(superuser) == expected


@pytest.mark.parametrize(
    ("case", "red"),
    [
        ("keeps failing", ["Failed attempts, last hour"]),
        ("one success", []),
        ("late", ["Oldest due job"]),
        ("due for two minutes", []),
    ],
)
def test_headline_figure_is_red_when_it_needs_attention(superuser, case, red):
    CASES[case][0]()
    assert re.findall('<div class="bw-bad"><dt>(.*?)</dt>', superuser.get(OVERVIEW_URL).text) == red


def test_problem_without_a_link_shows_its_remedy(superuser, monkeypatch):
    found = [Concern("Stuck.", "Restart it.", word="blocked")]
    monkeypatch.setattr("django_backwave.admin.overview.page.overview_concerns", lambda _: found)

    assert "Stuck. Restart it." in superuser.get(OVERVIEW_URL).text


def test_a_late_schedule_needs_attention(superuser, clock):
    declare_task_schedule(handlers.atomic, "* * * * *")
    start_scheduler()
    clock.advance(seconds=900)
    register_live_worker(now=now_plus(900), schedules=[f"code:{handlers.atomic.job_name}"])
    assert overview_lines(superuser) == ["late"]


def test_neither_many_queues_nor_dead_letters_hide_a_stuck_queue(superuser):
    for number in range(7):
        dead_letter_id(f"Error{number}")
    for number in range(399):
        ready_job(queue=f"q{number}")
    ready_job(queue="zz", now=now_plus(-2 * 86400))

    assert overview_lines(superuser) == ["given-up given-up"] * 4 + ["late not-known"]
    assert re.search(
        "last hour zz Charts late 1 oldest 2 d .* and 351 more$", section_text(superuser, "queues")
    )


def test_and_more_link_expands_its_section_and_keeps_other_options(superuser, monkeypatch):
    def follow(html, text):
        return superuser.get(OVERVIEW_URL + unescape(re.search(f'href="([^"]*)">{text}<', html)[1])).text

    def shown(html):
        return html.count("<li data-word"), html.count("bw-detail")

    for number in range(12):
        dead_letter_id(f"Error{number}")
    html = superuser.get(OVERVIEW_URL).text
    assert shown(html) == (5, 10)

    for text in ("and 7 more", "Last 7 days", "and 2 more"):
        html = follow(html, text)
    assert shown(html) == (12, 12)
    assert "Jobs per hour" in html
    assert shown(follow(html, "Show fewer")) == (5, 12)

    monkeypatch.setattr(query_options, "MAX_EXPANDED_ROWS", 11)
    assert section_text(superuser, "failures", "?more=failures").endswith("and 1 more · Show fewer")


def test_failures_are_grouped_by_job_name_and_error_across_queues(superuser):
    dead_letter_id("Timeout"), dead_letter_id("gateway.Timeout", queue="other")
    add_to_tally(20, "Timeout"), add_to_tally(20, "Timeout", queue="other", ago=90)

    html = superuser.get(OVERVIEW_URL).text
    assert (html.count("bw-detail"), html.count("<li data-word")) == (1, 1)
    assert "were dead-lettered: Timeout." in html


def test_capped_counts_are_shown_with_a_plus_sign(superuser, monkeypatch):
    monkeypatch.setattr(metrics, "MAX_ROWS_READ", 2)
    monkeypatch.setattr(metrics, "MAX_COUNT", 2)
    monkeypatch.setattr(metrics, "ReadBounds", partial(metrics.ReadBounds, names=2))
    for _ in range(3):
        dead_letter_id(queue="dead"), ready_job(now=now_plus(-99))
    ready_job(queue="later", name="x")
    create_backdated_pause(1, name=JOB_NAME)

    assert overview_lines(superuser) == ["given-up given-up", "unserved name-unknown", "paused name-paused"]
    assert "default Charts 2+" in section_text(superuser, "queues")
    assert "2+ Requeue" in section_text(superuser, "failures")


@pytest.mark.parametrize("use_tz", [True, False])
def test_overview_shows_correct_throughput_queue_and_failure_figures(superuser, settings, use_tz):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Asia/Kolkata"
    for count, ago in ((80, 1), (100, 600), (1000, 6000), (5, -5)):
        add_to_tally(count, ago=ago)
    add_to_tally(20, "Timeout", ago=30, bucket=9)
    tally.roll_up(using="default")
    claimed_job(queue="default")
    for seconds in (-20, 0, 1, 3600, 3601):
        ready_job(now=now_plus(seconds), priority=seconds % 2)

    for span, total in (("nonsense", "80"), (" Day", "185"), ("week", "1,185")):
        assert re.findall(r"(\S+) in total", section_text(superuser, "work", f"?span={span}")) == [
            total,
            "20",
        ]
    assert "17:29: 80" in section_text(superuser, "work")
    assert section_text(superuser, "queues").endswith(
        "default Charts 2 oldest 20 s 3 0 0 0 1 0 0 80 20 ms on average 95 % under 512 ms"
    )
    assert section_text(superuser, "failures").endswith(
        "Charts 100 20 % failed before: 0 % 20 ms before: 20 ms 95 % under 32 ms "
        "Timeout 20 20 30 min 2026-03-01 17:00:00 0"
    )
    assert "Slots in use 1 of 2 1 live worker Due in the next hour 2 due now: 2" in visible_text(
        superuser.get(OVERVIEW_URL).text
    )


@pytest.mark.parametrize(
    ("minutes", "since"), [(20, "11:41"), (150, "09:31"), (400, "06:00"), (3000, "11:00")]
)
def test_span_start_shows_failures_and_slowdowns_since_the_newest_worker_start(superuser, minutes, since):
    Worker.objects.update(started_at=now_plus(-60 * minutes))
    register_live_worker("older:1:a")
    Worker.objects.filter(name="older:1:a").update(started_at=now_plus(-1e6))
    for name in ("steady", "slow", "broken"):
        add_to_tally(10, name=name, ago=minutes + 120)
        add_to_tally(6, name=name, ago=5, seconds=3 if name == "slow" else 0.03)
    add_to_tally(50, "Mended", name="broken", ago=minutes)
    add_to_tally(2, "Timeout", name="broken", ago=5)
    tally.roll_up(using="default")

    text = section_text(superuser, "failures", "?span=start")

    assert 'href="?span=start"' in superuser.get(OVERVIEW_URL).text
    assert f"{since} Run time is" in text
    assert re.search(
        "slow Charts 6 slower 3.* s before: 20 ms.* broken Charts 8 25 % failed.* steady Charts 6 30 ms", text
    )
    assert ("95 % under" in text) == (minutes < 180)


def test_span_start_covers_the_current_minute_for_a_just_started_worker(superuser):
    Worker.objects.update(started_at=now_plus(90))
    add_to_tally(7), add_to_tally(100, ago=1)

    assert "7 in total" in section_text(superuser, "work", "?span=start")


@pytest.mark.parametrize("name", ["shop.charge", "<script>&\N{HEBREW LETTER ALEF}%s{}"])
@pytest.mark.parametrize(("verb", "state"), [("requeue", JobState.READY), ("discard", JobState.CANCELLED)])
def test_requeue_and_discard_buttons_affect_only_their_failure_group(superuser, name, verb, state):
    group = {dead_letter_id("Order.DoesNotExist", name=name, queue=name) for _ in range(2)}
    (
        dead_letter_id("Customer.DoesNotExist", name=name),
        dead_letter_id("Order.DoesNotExist", name=f"{name}_again"),
    )
    add_to_tally(10, "Order.DoesNotExist", name=name, queue=name)
    html = superuser.get(OVERVIEW_URL).text
    assert "<script>&" not in html
    button = unescape(re.search(f'class="button" href="([^"]*/{verb}/.*?)"', html)[1])
    listed = superuser.get(button.replace(f"matching/{verb}/", "")).context["cl"].result_list
    assert {job.pk for job in listed} == group

    confirm_all(superuser, button)

    assert set(Job.objects.filter(state=state).values_list("pk", flat=True)) == group


SIGNS = {
    "view_job": "bw-verdict",
    "view_worker": "bw-workers",
    "requeue_job": "Requeue all",
    "view_payload": "page 7",
}


@pytest.mark.parametrize("lacking", SIGNS)
def test_each_overview_section_needs_its_permission(lacking):
    dead_letter_id()
    progress = {"done": 1, "total": 2, "message": "page 7", "at": NOW.isoformat()}
    Job.objects.filter(pk=claimed_job().job_id).update(started_at=NOW, progress=progress)
    html = staff_client("ada", *SIGNS.keys() - {lacking}).get(OVERVIEW_URL).text
    shown = {permission for permission, sign in SIGNS.items() if sign in html}
    assert shown == (set() if lacking == "view_job" else SIGNS.keys() - {lacking})
    assert "s3cret" not in html


def test_restricted_get_queryset_replaces_the_overview_with_the_app_index(superuser, monkeypatch):
    class Tenant(JobAdmin):
        def get_queryset(self, request):
            return super().get_queryset(request).filter(queue="mine")

    monkeypatch.setitem(admin.site._registry, Job, Tenant(Job, admin.site))
    html = superuser.get(OVERVIEW_URL).text
    assert "bw-verdict" not in html
    assert admin_url("job", "changelist") in html.partition('id="content-main"')[2]
    assert admin_url("overview", "changelist") not in html


def test_the_side_bar_leads_to_the_overview():
    entry, ada, bob = (
        admin_url("overview", "changelist"),
        staff_client("ada", "view_job"),
        staff_client("bob", "view_worker"),
    )

    assert f'<a href="{entry}"> Overview</a>' in ada.get(admin_url("job", "changelist")).text
    assert ada.get(entry).url == OVERVIEW_URL
    assert ada.get(f"{entry}1/change/").status_code == 404
    assert entry not in bob.get(admin_url("worker", "changelist")).text
    assert bob.get(entry).status_code == 403


def test_a_refresh_leaves_messages_for_the_next_page(superuser):
    superuser.post(admin_url("job", "cancel", ready_job().pk))
    assert "messagelist" not in superuser.get(OVERVIEW_URL, headers={"X-Backwave-Refresh": "1"}).text
    assert "messagelist" in superuser.get(OVERVIEW_URL).text


@pytest.mark.django_db(databases=["default", "other"])
def test_overview_and_metrics_cover_other_databases(superuser, settings):
    settings.BACKWAVE |= {"OTHER_DATABASES": ["other"]}
    assert overview_lines(superuser) == []
    job = ready_job(using="other", queue="outbox", now=now_plus(-121))
    assert f"backwave_why {job.pk} --database other" in superuser.get(OVERVIEW_URL).text
    assert scrape_metrics()["queue_unserved other outbox"] == 1


@pytest.mark.django_db(transaction=True)
@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.parametrize(
    ("model", "verdict"), [(Job, "Nothing found in what"), (Tally, "1 thing needs attention")]
)
def test_overview_renders_with_a_timeout_notice_if_a_table_is_locked(superuser, monkeypatch, model, verdict):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    dead_letter_id()
    with table_locked(model):
        html = superuser.get(OVERVIEW_URL).text
    assert verdict in html
    assert "did not answer within 2 seconds" in html


def test_queues_behind_the_same_slots_are_one_line_unless_one_has_thresholds_of_its_own(settings):
    late = [Concern(f"{queue} is late.", "", queue=queue, rule="late", blocker="job") for queue in "abc"]

    assert [each.text for each in root_causes_only(late)] == [
        "a is late. These queues wait for the same slots: b, c."
    ]
    settings.BACKWAVE = {"THRESHOLDS": {"queues": {"c": {"max_standstill": "30"}}}}
    assert [each.queue for each in root_causes_only(late)] == ["a", "c"]
    assert conf.threshold("max_standstill", "c") == 30


@pytest.mark.parametrize(("leases", "slots"), [(0, "0 of 3"), (2, "2 of 3"), (4, "3 of 3")])
def test_worker_pages_show_the_same_busy_slots_as_the_overview(superuser, leases, slots):
    register_live_worker("busy", concurrency=3)
    claimed_job()
    for _ in range(leases):
        claimed_job(worker="busy")

    for page in (OVERVIEW_URL, admin_url("worker", "changelist"), admin_url("worker", "change", "busy")):
        assert slots in superuser.get(page).text


def test_a_worker_admin_subclass_keeps_its_own_lease_count(rf):
    class AnnotatingAdmin(WorkerAdmin):
        def get_queryset(self, request):
            return super().get_queryset(request).annotate(lease_count=Value(77))

    register_live_worker("idle")

    assert AnnotatingAdmin(Worker, admin.site).get_object(rf.get("/"), "idle").lease_count == 77


def test_a_worker_admin_subclass_can_replace_the_concurrency_column(rf, admin_user):
    class HostAdmin(WorkerAdmin):
        def get_list_display(self, request):
            columns = list(super().get_list_display(request))
            columns[columns.index("concurrency_column")] = "host"
            return columns

    register_live_worker("idle")
    request = rf.get("/")
    request.user = admin_user

    assert "field-host" in HostAdmin(Worker, admin.site).changelist_view(request).render().text
