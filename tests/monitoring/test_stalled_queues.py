"""Which waits of ten minutes stand still, and which are behind work that moves."""

from datetime import timedelta
from uuid import UUID

import pytest
from django.db import connection

from django_backwave import operations, why
from django_backwave.core.steps import StepRecord
from django_backwave.core.work import AttemptKey
from django_backwave.features.steps.store import marks
from django_backwave.models import Job, Mark, Worker
from django_backwave.models.worker import HandlerWithoutLease
from django_backwave.monitoring import needs_attention, rules
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.store.database import clock as database_clock
from tests.features.schedules.support import HOUR, declare_schedule, poll_schedules, start_scheduler
from tests.monitoring.support import add_to_tally
from tests.monitoring.why.support import register_live_worker
from tests.store.latches.support import enqueue_job, settle_job, sweep
from tests.store.limits import handlers as limited
from tests.store.limits import support as lanes
from tests.support.factories import FAILED, WORKER, claim

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]

NAMES = ["step", "single", "push"]
REPLACING = {"queue_name": "mail", "key": "s3cret", "on_conflict": "replace", "unique_for": "pending"}


def database_now():
    return database_clock.read("default")


def start_job(queue, worker=WORKER, **options):
    """Enqueue a job and start it. Return its claim."""
    enqueue_job(**{"queue_name": queue} | options)
    [job] = claim(queue, 1, worker=worker, lease=10**6, using="default", now=database_now())
    Job.objects.filter(pk=job.job_id).update(started_at=database_now())
    return job


def report_progress(jobs):
    progress = {"done": 1, "total": None, "message": "", "at": database_now().isoformat()}
    Job.objects.filter(pk__in=[job.job_id for job in jobs]).update(progress=progress)


def record_step(job_id, name, *, done):
    worker = Job.objects.get(pk=job_id).worker
    step = StepRecord(name, "step", database_now(), done=done)
    assert marks.write_step_mark(
        step, AttemptKey(job_id, 1), worker=worker, using="default", now=database_now()
    )


def announce_worker(worker=WORKER, **options):
    register_live_worker(worker, names=NAMES, now=database_now(), **options)


def read_overview_concerns():
    figures = Metrics("default")
    return figures.read(lambda: list(needs_attention.overview_concerns(figures)))


def triggered_alert_rules(waiting):
    """Return the rules that need attention, once `why()` has agreed about a waiting job."""
    found = read_overview_concerns()
    about_it = [each for each in found if each.queue == waiting.task.queue_name]
    assert why(waiting).act == bool(about_it)
    return [each.rule for each in found]


@pytest.mark.parametrize(
    ("lively", "hung", "expected"), [(1, 9, ["late"]), (1, 2, ["late"]), (1, 1, []), (9, 1, []), (1, 0, [])]
)
@pytest.mark.parametrize("queue_of_hung", ["mail", "other"])
def test_queue_is_late_if_most_running_jobs_make_no_progress(clock, lively, hung, expected, queue_of_hung):
    imports = [start_job("mail") for _ in range(lively)]
    for _ in range(hung):
        start_job(queue_of_hung)
    waiting = enqueue_job(queue_name="mail")
    clock.advance(minutes=10), report_progress(imports), announce_worker(concurrency=lively + hung)

    assert triggered_alert_rules(waiting) == expected


@pytest.mark.parametrize(("lively", "expected"), [(1, []), (0, ["late"])])
def test_jobs_within_their_timeout_raise_no_alarm_if_another_reports_progress(clock, lively, expected):
    imports = [start_job("mail") for _ in range(lively)]
    start_job("mail", timeout=3600), start_job("mail", timeout=3600)
    waiting = enqueue_job(queue_name="mail")
    clock.advance(minutes=10), report_progress(imports), announce_worker(concurrency=lively + 2)

    assert triggered_alert_rules(waiting) == expected


@pytest.mark.parametrize(("timeout", "expected"), [(3600, []), (None, ["behind-key"])])
def test_replacement_behind_a_job_within_its_timeout_raises_no_alarm(clock, timeout, expected):
    start_job("mail", **REPLACING, timeout=timeout)
    waiting = enqueue_job(**REPLACING)
    clock.advance(minutes=10), announce_worker()

    assert triggered_alert_rules(waiting) == expected


def test_jobs_that_hang_on_a_worker_of_other_queues_do_not_count(clock):
    lively = start_job("mail")
    start_job("other", "second"), start_job("other", "second")
    waiting = enqueue_job(queue_name="mail")
    clock.advance(minutes=10), report_progress([lively])
    announce_worker(concurrency=1), announce_worker("second", queues=["other"])

    assert triggered_alert_rules(waiting) == []


def test_alarm_names_the_hung_job_and_not_an_older_progressing_one(clock):
    lively = start_job("mail")
    clock.advance(minutes=1)
    hung = start_job("mail")
    clock.advance(minutes=1)
    start_job("mail")
    waiting = enqueue_job(queue_name="mail")
    clock.advance(minutes=10), report_progress([lively]), announce_worker(concurrency=3)

    [concern] = read_overview_concerns()
    assert f"no progress, the job {hung.job_id} (step) has run longest, for 11 min." in concern.text
    assert why(waiting).reasons[0].values["job"] == str(hung.job_id)


@pytest.mark.parametrize(("lively", "expected"), [(1, ["behind-limit"]), (2, [])])
def test_behind_limit_alarm_fires_if_most_holders_make_no_progress(clock, lively, expected):
    *_, waiting = lanes.enqueue_for_tenants(limited.single, "aaaa")
    operations.set_limit("single", at_once=3)
    holders = lanes.start_jobs()
    Job.objects.exclude(lease_expires_at=None).update(
        started_at=database_now(), lease_expires_at=database_now() + timedelta(1)
    )
    clock.advance(minutes=10), report_progress(holders[:lively]), announce_worker(concurrency=10)

    assert (len(holders), triggered_alert_rules(waiting)) == (3, expected)


@pytest.fixture
def running_and_limited_jobs():
    """Return the id of a job that runs under `at_once=1`, and a job that waits for it."""
    running, waiting = lanes.enqueue_for_tenants(limited.single, "aa")
    lanes.start_jobs()
    Job.objects.filter(pk=running.id).update(
        started_at=database_now(), lease_expires_at=database_now() + timedelta(1)
    )
    return UUID(running.id), waiting


def test_a_finished_step_is_progress_and_a_begun_one_is_not(clock, running_and_limited_jobs):
    running, waiting = running_and_limited_jobs
    record_step(running, "first", done=True)
    clock.advance(minutes=10), record_step(running, "second", done=False), announce_worker()
    assert triggered_alert_rules(waiting) == ["behind-limit"]

    record_step(running, "second", done=True)
    assert triggered_alert_rules(waiting) == []


@pytest.mark.only_on("sqlite")
def test_corrupt_step_row_does_not_hide_the_progress_of_other_steps(clock, running_and_limited_jobs):
    running, waiting = running_and_limited_jobs
    record_step(running, "first", done=True)
    with connection.cursor() as cursor:
        cursor.execute(f"UPDATE {Mark._meta.db_table} SET done_at = 'soon'")  # noqa: S608
    clock.advance(minutes=10), record_step(running, "second", done=True), announce_worker()

    assert triggered_alert_rules(waiting) == []


# Replacements.


def key_wait_durations():
    return [each.value for each in rules.find_concerns(Metrics("default"), ["behind-key"])]


def test_replacement_behind_a_progressing_job_alarms_only_after_max_due_age(clock):
    older, waiting = start_job("mail", **REPLACING), enqueue_job(**REPLACING)
    clock.advance(minutes=10), report_progress([older]), announce_worker()
    assert (triggered_alert_rules(waiting), key_wait_durations()) == ([], [600])

    clock.advance(hours=3), report_progress([older]), announce_worker()
    assert triggered_alert_rules(waiting) == ["behind-key"]
    assert "s3cret" not in read_overview_concerns()[0].text


def test_progressing_job_does_not_hide_a_hung_job_of_another_key(clock):
    another = REPLACING | {"key": "another"}
    lively, _ = start_job("mail", **another), enqueue_job(**another)
    clock.advance(minutes=1)
    hung, _ = start_job("mail", **REPLACING), enqueue_job(**REPLACING)
    clock.advance(minutes=10), report_progress([lively]), announce_worker()

    [concern] = read_overview_concerns()
    assert f"has waited for 10 min for the job {hung.job_id}" in concern.text


def test_behind_key_alarm_suppresses_no_progress_only_for_the_blocking_job(clock):
    start_job("mail", **REPLACING), enqueue_job(**REPLACING)
    unrelated = start_job("mail")
    Job.objects.filter(pk=unrelated.job_id).update(name="push")
    Job.objects.update(timeout_seconds=None)
    clock.advance(hours=4), announce_worker(concurrency=10)

    assert [(each.rule, each.subject) for each in read_overview_concerns()] == [
        ("behind-key", "step"),
        ("no-progress", "push"),
    ]


def test_a_wait_behind_a_key_does_not_hide_a_blocked_schedule_of_its_queue(clock):
    replacing = REPLACING | {"queue_name": "default"}
    start_job("default", **replacing), enqueue_job(**replacing)
    declare_schedule(overlap=False)
    timetable = start_scheduler()
    clock.advance(HOUR), poll_schedules(timetable)
    claim("default", 1, worker=WORKER, lease=10**6, using="default", now=database_now())
    clock.advance(2 * HOUR), poll_schedules(timetable), announce_worker(concurrency=10)

    assert {"behind-key", "schedule-blocked"} <= {each.rule for each in read_overview_concerns()}


def test_repeated_replacement_does_not_reset_the_wait_time(clock):
    start_job("mail", **REPLACING)
    for _ in range(10):
        waiting = enqueue_job(**REPLACING)
        clock.advance(minutes=1)
    announce_worker()

    assert (triggered_alert_rules(waiting), key_wait_durations()) == (["behind-key"], [600])


def test_a_delayed_replacement_waits_only_from_its_due_time(clock):
    start_job("mail", **REPLACING)
    waiting = enqueue_job(**REPLACING, run_after=database_now() + timedelta(minutes=9))
    clock.advance(minutes=10), announce_worker()

    assert (triggered_alert_rules(waiting), key_wait_durations()) == ([], [60])


def test_an_expired_replacement_does_not_wait(clock):
    start_job("mail", **REPLACING), enqueue_job(**REPLACING, expires=60)
    clock.advance(minutes=10)

    assert key_wait_durations() == []


def test_a_replacement_also_waits_between_the_attempts_of_a_job_with_children(clock):
    older = start_job("mail", **REPLACING)
    enqueue_job(older.job_id), enqueue_job(**REPLACING), settle_job(older, FAILED), sweep()
    clock.advance(minutes=10)

    assert key_wait_durations() == [600]


# Workers with --strict.

STRICT = {"queues": ["high", "low"], "strict": True}


@pytest.fixture
def job_in_low_queue(clock):
    """Return a job of the queue low that has waited for ten minutes."""
    waiting = enqueue_job(queue_name="low")
    clock.advance(minutes=10)
    return waiting


def record_success_in_high_queue():
    add_to_tally(1, queue="high", now=database_now())


def test_low_queue_is_not_late_while_a_strict_worker_drains_the_high_queue(job_in_low_queue):
    enqueue_job(queue_name="high"), record_success_in_high_queue(), announce_worker(**STRICT)

    assert triggered_alert_rules(job_in_low_queue) == []
    assert [(each.code, each.values) for each in why(job_in_low_queue).reasons] == [
        ("strict-order", {"queue": "high"})
    ]


@pytest.mark.only_on("sqlite")
def test_strict_order_is_explained_although_the_high_queue_has_a_corrupt_priority(job_in_low_queue):
    corrupt = enqueue_job(queue_name="high")
    enqueue_job(queue_name="high"), record_success_in_high_queue(), announce_worker(**STRICT)
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE django_backwave_job SET priority = 'urgent' WHERE id = %s", [UUID(corrupt.id).hex]
        )

    assert [each.code for each in why(job_in_low_queue).reasons] == ["strict-order"]


def test_low_queue_of_a_strict_worker_is_late_after_its_max_due_age(job_in_low_queue, settings):
    settings.BACKWAVE = settings.BACKWAVE | {"THRESHOLDS": {"queues": {"low": {"max_due_age": 300}}}}
    enqueue_job(queue_name="high"), record_success_in_high_queue(), announce_worker(**STRICT)

    assert triggered_alert_rules(job_in_low_queue) == ["late"]


@pytest.mark.parametrize(
    "worker",
    [
        {"queues": ["high", "low"]},
        {"queues": ["low", "high"], "strict": True},
        STRICT | {"concurrency": 1, "unleased": [HandlerWithoutLease(str(UUID(int=1)), "step", 20)]},
    ],
    ids=["not strict", "low comes first", "its slot is kept"],
)
def test_low_queue_is_late_if_strict_order_does_not_explain_the_wait(job_in_low_queue, worker):
    enqueue_job(queue_name="high"), record_success_in_high_queue(), announce_worker(**worker)

    assert triggered_alert_rules(job_in_low_queue) == ["late"]


def test_low_queue_is_late_if_the_high_queue_has_no_backlog(job_in_low_queue):
    record_success_in_high_queue(), announce_worker(**STRICT)

    assert triggered_alert_rules(job_in_low_queue) == ["late"]


def test_low_queue_is_late_if_the_high_queue_makes_no_progress(job_in_low_queue):
    enqueue_job(queue_name="high"), announce_worker(**STRICT)

    assert triggered_alert_rules(job_in_low_queue) == ["late"]


def test_low_queue_is_late_if_a_non_strict_worker_also_serves_it(job_in_low_queue):
    (
        enqueue_job(queue_name="high"),
        record_success_in_high_queue(),
        announce_worker(**STRICT),
        announce_worker("second", queues=["low"]),
    )

    assert triggered_alert_rules(job_in_low_queue) == ["late"]


@pytest.mark.parametrize(
    ("queue", "hung", "expected"),
    [("low", 1, []), ("low", 2, ["late"]), ("high", 2, []), ("high", 3, ["late"])],
)
def test_low_queue_is_late_if_too_many_slots_of_the_strict_worker_hang(clock, queue, hung, expected):
    for _ in range(hung):
        start_job(queue)
    waiting = enqueue_job(queue_name="low")
    clock.advance(minutes=10)
    enqueue_job(queue_name="high"), record_success_in_high_queue(), announce_worker(**STRICT, concurrency=3)

    assert triggered_alert_rules(waiting) == expected


def test_strict_worker_row_stores_both_schedule_rules_and_queue_order():
    announce_worker(**STRICT, rules={"code:tick": "0 3 * * * UTC"})
    worker = Worker.objects.get()

    assert (worker.rule_of("code:tick"), worker.queues_before("low")) == ("0 3 * * * UTC", ["high"])
