"""With `max_without_worker`, a host that only has cron is silent while it works, and alerts once when not."""

from datetime import timedelta

import pytest

from django_backwave import job
from django_backwave.alerts.poll import poll_alerts
from django_backwave.checks import check_settings
from django_backwave.features.schedules.declared import declared_rules
from django_backwave.monitoring import health, needs_attention
from django_backwave.monitoring.doctor import Severity
from django_backwave.monitoring.doctor.diagnosis import RULE_CHECKS, run_all_checks
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.store.running.heartbeat import unregister_worker
from django_backwave.store.running.last_worker import record_worker_exit
from django_backwave.testing import run_jobs
from tests.features.schedules.support import declare_schedule, poll_schedules, start_scheduler
from tests.monitoring.support import add_to_tally, clear_caches
from tests.monitoring.why.support import register_live_worker
from tests.support.factories import WORKER

pytestmark = pytest.mark.django_db(transaction=True)


@job
def send_receipt(): ...


@pytest.fixture(autouse=True)
def allow_fifteen_minutes(inbox, settings):
    settings.BACKWAVE |= {"THRESHOLDS": {"max_without_worker": 900}}


def overview_rules():
    return [each.rule for each in needs_attention.overview_concerns(Metrics("default"))]


def doctor_warnings():
    results = run_all_checks(known=[send_receipt.job_name], using="default")
    return [each.check for each in results if each.check in RULE_CHECKS and each.severity is not Severity.OK]


def run_worker_from_cron(inbox, clock, scheduler=None, queues=None):
    """Do what a drain does, with a check from cron at its start. Return the digests of both."""
    declared = {"schedules": sorted(declared_rules())} if scheduler else {}
    register_live_worker(names=[send_receipt.job_name, "tick"], queues=queues, now=clock.now, **declared)
    digests = inbox.cron()
    if scheduler:
        poll_schedules(scheduler)
    if queues is None:
        run_jobs()
    record_worker_exit(using="default")
    unregister_worker(WORKER, using="default")
    poll_alerts(after_drain=True)
    return digests + inbox.taken()


def test_a_healthy_hour_is_silent_and_a_stopped_cron_alerts_once(inbox, clock):
    declare_schedule(when="* * * * *")
    scheduler = start_scheduler()
    for _ in range(12):
        assert run_worker_from_cron(inbox, clock, scheduler) == []
        send_receipt.enqueue()
        assert inbox.cron(after=290) == []
        assert (overview_rules(), needs_attention.queue_badges(Metrics("default"))) == ([], {})
        clock.advance(seconds=10)

    digests = [digest for _ in range(24) for digest in inbox.cron(after=300)]

    assert [[each.rule for each in digest.problems] for digest in digests] == [["no-worker"]]
    assert overview_rules() == ["no-worker"]


def test_the_alert_is_resolved_when_cron_runs_again(inbox, clock):
    run_worker_from_cron(inbox, clock)
    assert len(inbox.cron(after=1000)) == 1

    clock.advance(seconds=300)

    assert [each.is_all_clear for each in run_worker_from_cron(inbox, clock)] == [True]


def test_the_doctor_is_silent_between_runs_and_reports_a_stopped_cron(inbox, clock):
    run_worker_from_cron(inbox, clock)
    waiting = send_receipt.enqueue()
    clock.advance(seconds=890)
    assert doctor_warnings() == []

    waiting.cancel()
    clock.advance(seconds=20)
    assert doctor_warnings() == ["no-worker"]


@pytest.mark.parametrize("thresholds", [{}, {"max_without_worker": None}])
def test_the_doctor_expects_no_worker_without_the_threshold(settings, thresholds):
    settings.BACKWAVE |= {"THRESHOLDS": thresholds}

    assert doctor_warnings() == []


def test_a_queue_that_no_run_serves_is_reported_once(inbox, clock):
    send_receipt.enqueue()
    digests = []
    for _ in range(12):
        digests += run_worker_from_cron(inbox, clock, queues=["mail"]) + inbox.cron(after=300)

    assert [[each.rule for each in digest.problems] for digest in digests] == [["unserved"]]


def test_a_backlog_on_which_each_run_works_is_not_reported(inbox, clock):
    send_receipt.enqueue()
    clock.advance(timedelta(hours=1))
    add_to_tally(1, name=send_receipt.job_name, now=clock.now)
    record_worker_exit(using="default")

    assert inbox.cron(after=290) == []


def test_a_new_schedule_may_wait_for_the_next_run(inbox, clock):
    run_worker_from_cron(inbox, clock)
    declare_schedule()

    assert inbox.cron(after=290) == []


def test_a_killed_worker_counts_from_its_last_report(inbox, clock):
    register_live_worker(now=clock.now)

    assert (len(inbox.cron(after=800)), len(inbox.cron(after=300))) == (0, 1)


@pytest.mark.parametrize("exit_in", [None, timedelta(days=9)], ids=["never", "in_the_future"])
def test_without_a_plausible_last_run_no_worker_is_reported(clock, exit_in):
    if exit_in:
        record_worker_exit(using="default", now=clock.now + exit_in)

    assert overview_rules() == ["no-worker"]


@pytest.mark.parametrize(("thresholds", "found"), [({}, ["no-worker"]), ({"max_without_worker": None}, [])])
def test_the_default_reports_immediately_and_none_never(settings, thresholds, found):
    settings.BACKWAVE |= {"THRESHOLDS": thresholds}
    record_worker_exit(using="default")

    assert overview_rules() == found


def test_the_health_check_still_needs_a_live_worker():
    record_worker_exit(using="default")
    clear_caches()

    assert health.find_problems({}) == ["No worker is alive."]


def test_the_threshold_is_refused_for_one_queue(settings):
    settings.BACKWAVE = {"THRESHOLDS": {"queues": {"mail": {"max_without_worker": 900}}}}

    assert ["applies to all queues" in each.msg for each in check_settings()] == [True]
