"""Six hours in a lane: who says so, and whether it asks for more workers."""

import json
import re

import pytest
from django.test import Client

from django_backwave import JobState, Limit, enqueue_many, operations
from django_backwave.core.outcome import Snoozed
from django_backwave.models import Job
from django_backwave.monitoring.doctor import Severity
from django_backwave.monitoring.doctor.diagnosis import run_all_checks
from django_backwave.monitoring.reads.waits import limits
from tests.monitoring.support import BEARER, OVERVIEW_URL, overview_lines, scrape_metrics, visible_text
from tests.monitoring.why.support import register_live_worker
from tests.store.latches.support import settle_job
from tests.store.limits.handlers import both, export, push, resize, single, text
from tests.store.limits.support import ManualWorker, enqueue_for_tenants, redefined_task, start_jobs
from tests.support.commands import call_backwave_command
from tests.support.factories import now_plus

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock"), pytest.mark.fresh_database("postgres")]

NAMES = ["both", "export", "push", "resize", "single", "text"]
HOURS = 6 * 3600


def six_hours_old(concurrency=10):
    Job.objects.update(due_at=now_plus(-HOURS), enqueued_at=now_plus(-2 * HOURS))
    register_live_worker(names=NAMES, concurrency=concurrency)


def tool_reports(client):
    """Return what each tool makes of it."""
    metrics = scrape_metrics()
    code, status = call_backwave_command("status", "--json", "--max-due-age", "300")[:2]
    health = Client().get("/backwave/health?max_due_age=300", headers=BEARER)
    doctor = [
        each.check
        for each in run_all_checks(known=NAMES, using="default")
        if each.severity is Severity.WARNING
    ]
    assert (health.status_code == 503) == bool(code) == bool(json.loads(status)["problems"])
    assert all(problem in health.text for problem in json.loads(status)["problems"])
    return {
        "scale by": metrics["queue_oldest_due_age_seconds default default"],
        "waits": [key for key, age in metrics.items() if "limit_" in key and age == HOURS],
        "alarm": " ".join(json.loads(status)["problems"]),
        "overview": overview_lines(client),
        "doctor": [each for each in doctor if each.endswith(("-lanes", "-limits", "-jobs"))],
    }


LATE = {
    "scale by": HOURS,
    "waits": [],
    "alarm": "Queue default: a job has been due for 21600 s.",
    "overview": ["late limit-turn"],
    "doctor": ["late-jobs"],
}


def metric_series(limit, cause):
    return f"limit_oldest_wait_seconds {cause} default {limit} default"


def expected_when_behind(gate):
    return {
        "scale by": 0,
        "waits": [metric_series(gate.partition("/")[0], "full")],
        "alarm": f"The queue default is behind its limit {gate}, which is full: a job has waited for 6 h.",
        "overview": ["behind limit-full"],
        "doctor": ["behind-limits"],
    }


def expected_when_throttled(*waits, **others):
    return {"scale by": 0, "waits": list(waits), "alarm": "", "overview": [], "doctor": []} | others


@pytest.mark.parametrize("task", [resize, push, export], ids=["turns", "shared", "each"])
def test_jobs_that_lack_a_slot_are_late(admin_client, task):
    enqueue_for_tenants(task, "abcabc")
    start_jobs(2)
    six_hours_old(concurrency=2)
    Job.objects.filter(lane__endswith="c").update(due_at=now_plus(-HOURS - 0.001))
    found = tool_reports(admin_client)

    assert (round(found["scale by"]), found["doctor"][0]) == (HOURS, "late-jobs")
    assert (found["overview"][0], found["alarm"].startswith(LATE["alarm"])) == ("late limit-turn", True)
    assert "?state=waiting&amp;queue=default" in admin_client.get(OVERVIEW_URL).text


def test_job_waiting_under_a_limit_with_free_capacity_is_late(admin_client):
    start_jobs()
    enqueue_for_tenants(push, "a")
    six_hours_old()

    assert tool_reports(admin_client) == LATE


@pytest.mark.parametrize(
    ("task", "tenants", "gate"),
    [(single, "aa", "single"), (export, "aa", "export/tenant:a"), (both, "abcdef", "in all")],
    ids=["shared", "each", "second of a list"],
)
def test_jobs_behind_a_hung_limit_holder_do_not_raise_the_scaling_metric(admin_client, task, tenants, gate):
    enqueue_for_tenants(task, tenants)
    start_jobs()
    six_hours_old()

    assert tool_reports(admin_client) == expected_when_behind(gate)
    assert "behind its limit" in call_backwave_command("status")[1]
    assert re.search("default Charts behind 0", visible_text(admin_client.get(OVERVIEW_URL).text))


def test_gap_between_two_limit_holders_does_not_raise_the_scaling_metric(admin_client):
    enqueue_for_tenants(single, "aa")
    settle_job(start_jobs()[0])
    six_hours_old()

    assert tool_reports(admin_client) == expected_when_behind("single") | {"overview": ["behind limit-turn"]}


def test_backlog_from_before_a_limit_change_is_attributed_to_the_new_limit(admin_client):
    enqueue_for_tenants(resize, "ab")
    ManualWorker([redefined_task(resize, limit=Limit("new", at_once=1))]).start()
    six_hours_old()

    assert tool_reports(admin_client) == expected_when_behind("new")


def test_a_hung_holder_is_found_among_many_lanes(admin_client):
    enqueue_for_tenants(export, "00")
    start_jobs()
    Job.objects.update(started_at=now_plus(-HOURS), timeout_seconds=10**6)
    six_hours_old()
    enqueue_for_tenants(export, range(1, 450))
    enqueue_for_tenants(resize, range(450))

    assert tool_reports(admin_client) == expected_when_behind("export/tenant:0")


def test_stuck_tenant_is_reported_and_a_progressing_tenant_is_not(admin_client, clock):
    enqueue_for_tenants(export, "aa")
    clock.advance(seconds=1)
    enqueue_for_tenants(export, "bb")
    start_jobs()
    Job.objects.filter(state=JobState.RUNNING).update(started_at=clock.now, lease_expires_at=now_plus(HOURS))
    clock.advance(seconds=600)
    register_live_worker(names=NAMES, concurrency=10, now=clock.now)
    progress = {"done": 1, "total": None, "message": "", "at": clock.now.isoformat()}

    Job.objects.filter(lane__endswith="a").update(progress=progress)
    assert overview_lines(admin_client) == ["behind limit-full"]
    assert "export/tenant:b" in admin_client.get(OVERVIEW_URL).text
    assert scrape_metrics()[metric_series("export", "full")] == 601

    Job.objects.update(progress=progress)
    assert overview_lines(admin_client) == []


def test_limit_set_to_zero_is_reported_like_a_pause(admin_client):
    enqueue_for_tenants(both, "a")
    start_jobs(queue="other")
    operations.set_limit("in all", at_once=0)
    six_hours_old()

    expected = expected_when_throttled(
        metric_series("in all", "stopped"), overview=["paused limit-stopped"], doctor=["stopped-lanes"]
    )
    assert tool_reports(admin_client) == expected
    assert json.loads(call_backwave_command("status", "--json")[1])["lanes"][0]["limit"] == "in all"


def test_waiting_for_a_rate_limit_raises_no_alarm(admin_client):
    enqueue_many(text, [((), {})] * 9)
    start_jobs()
    six_hours_old()

    assert tool_reports(admin_client) == expected_when_throttled(metric_series("sms", "pace"))


def test_rate_limited_jobs_are_late_if_all_worker_slots_are_busy(admin_client):
    enqueue_many(text, [((), {})] * 9)
    start_jobs()
    six_hours_old(concurrency=2)

    assert tool_reports(admin_client) == LATE | {"overview": ["late limit-closed"]}


def test_reopened_limit_does_not_hide_a_lack_of_worker_slots(admin_client, clock):
    enqueue_for_tenants(push, "aaaa")
    settle_job(start_jobs(2)[0], Snoozed(1, closes=True))
    Job.objects.filter(state=JobState.READY).delete()
    clock.advance(seconds=1)
    six_hours_old(concurrency=1)

    assert tool_reports(admin_client)["scale by"] == HOURS + 1


def test_jobs_behind_a_full_limit_count_as_due_if_no_worker_is_alive():
    enqueue_for_tenants(single, "aa")
    start_jobs()
    Job.objects.update(due_at=now_plus(-HOURS), enqueued_at=now_plus(-2 * HOURS))

    assert scrape_metrics()["queue_oldest_due_age_seconds default default"] == HOURS


def test_limit_wait_is_still_measured_if_the_first_job_starts_mid_scrape(monkeypatch):
    enqueue_for_tenants(single, "aaa")
    start_jobs(queue="other")
    six_hours_old()
    read = limits.limit_states_for_jobs
    monkeypatch.setattr(
        limits, "limit_states_for_jobs", lambda *args, **kwargs: start_jobs() and read(*args, **kwargs)
    )

    assert scrape_metrics()[metric_series("single", "full")] == HOURS


def test_a_stopped_tenant_is_found_among_many_lanes():
    enqueue_for_tenants(export, "0")
    six_hours_old()
    operations.set_limit("export", each="tenant:0", at_once=0)
    enqueue_for_tenants(export, range(1, 450))

    assert scrape_metrics()[metric_series("export", "stopped")] == HOURS


def test_temporarily_closed_limit_raises_no_alarm(admin_client):
    enqueue_for_tenants(single, "aa")
    settle_job(start_jobs()[0], Snoozed(30, closes=True))
    Job.objects.filter(attempt=1).delete()
    six_hours_old()

    assert tool_reports(admin_client) == expected_when_throttled(metric_series("single", "closed"))


@pytest.mark.parametrize("what", [{"queue": "default"}, {"name": "resize"}], ids=["queue", "name"])
def test_paused_jobs_under_a_limit_raise_no_alarm(admin_client, what):
    start_jobs()
    enqueue_for_tenants(resize, "a")
    operations.pause(**what)
    six_hours_old()

    assert tool_reports(admin_client) == expected_when_throttled()
