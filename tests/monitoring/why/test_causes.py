"""Each cause is found, in its order, and its remedy works."""

import re
from pathlib import Path
from uuid import UUID, uuid4

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from django_backwave import operations, why
from django_backwave.base.ids import timestamp_of_id
from django_backwave.core.bounds import LAST_ATTEMPT
from django_backwave.core.latches import Parent
from django_backwave.core.outcome import (
    DIED_OF_SIGNAL_MESSAGE,
    NO_RUNNER_CAUSE,
    SHUTDOWN_CAUSE,
    SLOW_RUNNER_CAUSE,
    Snoozed,
    Unroutable,
)
from django_backwave.core.states import JobState
from django_backwave.core.steps import StepRecord
from django_backwave.features.steps.store import marks as steps
from django_backwave.models import Job, Key
from django_backwave.monitoring.reads import why as reading
from django_backwave.store.database import clock
from django_backwave.store.enqueue.enqueue import insert_child_jobs
from django_backwave.store.maintenance import expire
from django_backwave.store.running.heartbeat import unregister_worker
from django_backwave.why_messages import REASON_TEMPLATES
from tests.admin.conftest import without_retry_error_query
from tests.api import handlers
from tests.monitoring.why.support import (
    JOB_NAME,
    reason_codes,
    reason_texts,
    register_live_worker,
    why_reasons,
)
from tests.store.latches.support import sweep
from tests.support.factories import (
    FAILED,
    NOW,
    OTHER_WORKER,
    UNROUTABLE_GRACE,
    WORKER,
    claim,
    claim_again,
    claimed_job,
    job_row,
    job_with_expired_lease,
    make_report,
    new_job,
    now_plus,
    ready_job,
    settle_reports,
)

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def _freeze_clock():
    with clock.use_virtual_clock(lambda _: NOW):
        yield


def job_after_attempt(outcome, **changes):
    job = claimed_job(**changes)
    settle_reports(make_report(job, outcome))
    return job_row(job)


def cancelled(actor="ana", **changes):
    job = ready_job(**changes)
    operations.cancel([job.pk], actor=actor)
    return job


def expired():
    job = ready_job(now=now_plus(-60), expires=10.0)
    expire.expire_waiting(using="default", now=NOW)
    return job


def quarantined():
    job = claimed_job(now=now_plus(-UNROUTABLE_GRACE))
    settle_reports(make_report(job, Unroutable("no")), now=now_plus(-UNROUTABLE_GRACE))
    settle_reports(make_report(claim_again(job), Unroutable("no")))
    return job_row(job)


def create_paused_job(**target):
    job = ready_job()
    operations.pause(**target)
    return job


def job_cancelled_by_parent():
    parent = ready_job(queue="first")
    [child], _ = insert_child_jobs([new_job(after=(Parent(parent.pk),))], using="default")
    operations.cancel([parent.pk])
    sweep()
    Job.objects.filter(pk=parent.pk).update(
        state=JobState.SUCCEEDED
    )  # after a requeue that left the child cancelled
    return job_row(child)


def discarded():
    job = quarantined()
    operations.discard([job.pk])
    return job


def create_sleeping_job():
    job = claimed_job()
    steps.write_step_mark(
        StepRecord("pause", "sleep", NOW, until=now_plus(600)), job.key, worker=WORKER, using="default"
    )
    settle_reports(make_report(job, Snoozed(600)))
    return job_row(job)


OPERABLE = {
    "after-cancelled": job_cancelled_by_parent,
    "cancelled": cancelled,
    "expired": expired,
    "given-up": lambda: job_after_attempt(FAILED, max_attempts=1),
    "set-aside": quarantined,
    "discarded": discarded,
    "due-too-late": lambda: job_after_attempt(Snoozed(600), expires=60.0),
    "later": lambda: ready_job(run_after=now_plus(600)),
    "retry": lambda: job_after_attempt(FAILED),
    "snoozed": lambda: job_after_attempt(Snoozed(600)),
    "sleeping": create_sleeping_job,
    "queue-paused": lambda: create_paused_job(queue="default"),
    "name-paused": lambda: create_paused_job(name=JOB_NAME),
}


@pytest.mark.parametrize("code", OPERABLE)
def test_suggested_operation_makes_the_job_claimable(code):
    register_live_worker()
    job = OPERABLE[code]()
    [found] = why(job).reasons
    assert found.code == code

    if found.operation == "resume":
        operations.resume(queue=found.values.get("queue"), name=found.values.get("name"))
    else:
        getattr(operations, found.operation)([job.pk])

    assert reason_codes(job) == ["any-moment"]
    [taken] = claim(job.queue, 1, worker=WORKER, lease=60, using="default", now=NOW)
    assert taken.job_id == job.pk


def test_every_code_is_tested():
    here = Path(__file__).parent
    others = (
        *here.parents[1].glob("amqp/test_*.py"),
        *here.parents[1].glob("client/test_outbox*.py"),
        here.parents[1] / "features" / "schedules" / "test_deploys.py",
        here.parent / "test_stuck_work.py",
        here.parent / "test_stalled_queues.py",
    )
    tests = "".join(path.read_text() for path in (*here.glob("test_*.py"), *others))
    by_code = {key.partition("/")[0]: wording for key, wording in REASON_TEMPLATES.items()}

    assert [code for code in by_code if not re.search(f'"{code}[" ]', tests)] == []
    assert {code for code, wording in by_code.items() if wording.operation} == set(OPERABLE)


def test_reasons_are_listed_in_order_and_disappear_as_each_is_fixed():
    job = ready_job(run_after=now_plus(7200))
    operations.pause(name=JOB_NAME)
    operations.pause(queue="default", actor="ana")
    assert reason_texts(job, now_plus(3600)) == [
        "It is due in 1 h.",
        "The queue default has been paused for 1 h, by ana.",
        "The job name shop.send_receipt has been paused for 1 h.",
        "No worker is alive.",
    ]

    operations.run_now([job.pk])
    operations.resume(name=JOB_NAME)
    operations.resume(queue="default")
    register_live_worker(now=now_plus(-30))
    assert reason_codes(job) == ["no-worker"]
    register_live_worker(excluded=["default"])
    assert reason_codes(job) == ["queue-unserved"]
    register_live_worker(OTHER_WORKER, names=["other"])
    assert reason_codes(job) == ["name-unknown"]
    register_live_worker(OTHER_WORKER)
    assert reason_codes(job, now_plus(14)) == ["any-moment"]
    [found] = why_reasons(job, now_plus(15))
    assert (found.code, found.values) == ("not-known", {"workers": [OTHER_WORKER], "seconds": 15})


def test_unroutable_job_reports_no_route_even_when_due_later():
    job = job_after_attempt(Unroutable("no"))
    register_live_worker(names=[])
    assert reason_codes(job) == ["name-unknown", "no-route"]
    assert why_reasons(job)[1].until == now_plus(3600)

    register_live_worker()
    operations.reschedule([job.pk], now_plus(86400))
    assert reason_codes(job) == ["later", "no-route"]


def test_failed_runner_start_reports_no_route_without_a_quarantine_deadline():
    register_live_worker()
    [found] = why_reasons(
        job_after_attempt(Unroutable(f"{NO_RUNNER_CAUSE}it exited with code 1", workers_fault=True))
    )

    assert (found.code, found.until, found.act) == ("no-route", None, True)
    assert "quarantined" not in found.remedy


def test_errors_are_named_by_class():
    register_live_worker()
    assert reason_texts(job_after_attempt(FAILED)) == [
        "Failure 1 of 3 was ValueError, and the next attempt is due in 8 s."
    ]
    dead = job_after_attempt(FAILED, max_attempts=1)
    assert why_reasons(dead, now_plus(9))[0].values == {"failures": 1, "error": "ValueError", "seconds": 9}

    operations.requeue([dead.pk])
    operations.reschedule([dead.pk], now_plus(60))
    assert reason_codes(dead) == ["later"]


@pytest.mark.parametrize(("keep", "until"), [(7200, now_plus(7200)), (None, None)])
def test_a_dead_job_says_how_long_it_is_kept(settings, keep, until):
    settings.BACKWAVE = {"KEEP_DEAD": keep}
    assert why_reasons(job_after_attempt(FAILED, max_attempts=1), now_plus(9))[0].until == until


@pytest.mark.parametrize("max_attempts", [1, 2])
def test_signal_that_killed_the_last_attempts_worker_is_the_last_reason(max_attempts):
    job, death = claimed_job(max_attempts=max_attempts), f"{DIED_OF_SIGNAL_MESSAGE}SIGKILL"
    expire.expire_dead_worker(WORKER, ordered=False, death=death, jitter=float, using="default", now=NOW)

    _, killed = why(job.job_id).reasons

    assert (killed.code, killed.values, killed.act) == ("worker-killed", {"signal": "SIGKILL"}, False)


def test_a_dead_letter_names_the_shutdown_that_cut_it_off():
    job = job_with_expired_lease(max_attempts=1)
    Job.objects.update(cause=SHUTDOWN_CAUSE)
    expire.expire(jitter=float, using="default", now=NOW)

    [said] = why(job.job_id).reasons

    assert (said.code, said.values["error"]) == ("given-up", "AttemptAbandoned")
    assert "its worker shut down" in said.text


def test_cancel_reason_does_not_name_the_actor_of_an_earlier_cancel():
    job = cancelled("ana")
    assert reason_texts(job, now_plus(60)) == ["It was cancelled 1 min ago by ana."]

    with clock.use_virtual_clock(lambda _: now_plus(60)):
        operations.requeue([job.pk])
        operations.cancel([job.pk])
        assert why(job).reasons[0].values["actor"] is None


def test_a_newer_generation_blocks_the_requeue():
    task = handlers.echo.using(key="k", unique_for="unfinished")
    old = task.enqueue()
    old.cancel()
    new = task.enqueue()
    _, busy = why(old).reasons
    assert (busy.code, busy.values) == ("key-busy", {"job": new.id})

    new.cancel()
    assert [each.code for each in why(old).reasons] == ["cancelled", "key-newer"]
    assert why(old).reasons[1].remedy == ""  # only a dead letter can be discarded


def test_a_dead_letter_tells_of_a_newer_job_of_its_key():
    task = handlers.echo.using(key="k", unique_for="unfinished")
    old = task.enqueue()
    Job.objects.update(state=JobState.DEAD_LETTERED.value, finished_at=NOW)
    assert [each.code for each in why(old).reasons] == ["given-up"]

    new = task.enqueue()
    new.cancel()
    _, newer = why(old).reasons
    assert (newer.code, newer.values) == ("key-newer", {"job": new.id, "state": "cancelled", "pruned": False})

    Job.objects.filter(pk=new.id).delete()
    Key.objects.update(settled_as=JobState.SUCCEEDED.value)
    _, newer = why(old).reasons
    assert newer.values == {"job": new.id, "state": "succeeded", "pruned": True}


def test_job_waiting_for_its_runner_reports_runner_starting():
    register_live_worker()
    job = claimed_job()
    Job.objects.update(cause=SLOW_RUNNER_CAUSE)
    assert reason_codes(job) == ["runner-starting"]
    Job.objects.update(unroutable_since=NOW)
    assert [(each.code, each.until) for each in why_reasons(job)] == [
        ("no-route", None),
        ("runner-starting", None),
    ]


def test_reason_of_a_running_job_follows_its_start_cancel_and_lease_expiry():
    register_live_worker()
    job = claimed_job()
    assert reason_codes(job) == ["claimed"]
    Job.objects.update(started_at=NOW)
    assert (reason_codes(job), reason_texts(job, now_plus(9))) == (
        ["running"],
        ["It has been running for 9 s on host:1:a."],
    )
    operations.cancel([job.job_id])
    assert reason_codes(job) == ["stopping"]
    assert reason_codes(job, now_plus(30)) == ["worker-silent"]
    assert [(each.code, each.act) for each in why_reasons(job, now_plus(60))] == [("lease-lapsed", True)]
    register_live_worker(OTHER_WORKER, now=now_plus(60))
    assert [(each.code, each.act) for each in why_reasons(job, now_plus(60))] == [("lease-lapsed", False)]


@pytest.mark.parametrize("columns", [{}, {"started_at": NOW}, {"cancel_requested_at": NOW}])
def test_a_job_whose_worker_has_exited_waits_for_the_end_of_its_lease(columns):
    register_live_worker()
    job = claimed_job()
    Job.objects.update(**columns)
    unregister_worker(WORKER, using="default")

    [said] = why_reasons(job, now_plus(9))

    assert (said.code, said.until, said.act) == ("worker-silent", now_plus(60), False)
    assert said.values == {"worker": WORKER, "seconds": None}
    assert said.text.startswith("Its worker host:1:a has exited or never reported. Its lease lasts until ")
    assert "--take-over" in said.remedy


@pytest.mark.parametrize(
    ("columns", "code"),
    [
        ({"state": JobState.WAITING}, "waiting"),
        ({"state": JobState.SUCCEEDED}, "succeeded"),
        ({"expires_at": NOW, "due_at": now_plus(60)}, "expiring"),
        ({"attempt": LAST_ATTEMPT}, "spent"),
        ({"attempt": LAST_ATTEMPT, "state": JobState.DEAD_LETTERED}, "spent"),
        ({"attempt": LAST_ATTEMPT, "state": JobState.CANCELLED}, "barrier"),
        ({"state": 99}, "unreadable"),
    ],
)
def test_reason_is_derived_from_the_jobs_state_and_expiry(columns, code):
    register_live_worker()
    assert reason_codes(ready_job(**columns)) == [code]


def test_queue_position_counts_only_claimable_jobs_ahead(monkeypatch):
    register_live_worker()
    for ahead in ({"priority": 5}, {"now": now_plus(-5)}, {}):
        ready_job(**ahead)
    for other in (
        {"priority": -1},
        {"priority": 9, "due_at": now_plus(1)},
        {"queue": "other"},
        {"name": "held"},
        {"expires_at": NOW},
    ):
        ready_job(**other)
    job, _ = ready_job(), ready_job()
    operations.pause(name="held")
    assert reason_texts(job) == ["3 due jobs of its queue come first."]

    monkeypatch.setattr(reading, "MAX_COUNTED", 2)
    assert why_reasons(job)[0].values == {"count": 2, "at_least": True}
    operations.change([job.pk], priority=6)
    assert reason_codes(job) == ["any-moment"]


def test_slots_busy_is_reported_only_if_all_eligible_workers_are_full():
    register_live_worker(concurrency=1)
    register_live_worker("elsewhere", queues=["other"])
    claimed_job(), claimed_job()
    first, second = ready_job(), ready_job()
    assert (reason_codes(first), reason_codes(second)) == (["slots-busy"], ["slots-busy", "behind"])

    register_live_worker(OTHER_WORKER, concurrency=1)
    assert reason_codes(first) == ["any-moment"]


def test_busy_slots_name_the_job_that_has_run_longest_in_them():
    register_live_worker()
    register_live_worker(OTHER_WORKER, queues=["other"])
    recent, hanging, elsewhere = claimed_job(), claimed_job(), claimed_job(worker=OTHER_WORKER)
    for job, ago in ((recent, 1), (hanging, 90), (elsewhere, 500)):
        Job.objects.filter(pk=job.job_id).update(started_at=now_plus(-ago))

    [busy] = why_reasons(ready_job())

    assert busy.values == {"slots": 2, "job": str(hanging.job_id), "name": hanging.name, "seconds": 90}
    assert f"{hanging.job_id} ({hanging.name}) has run longest, for 1 min 30 s" in busy.text


def test_deleted_or_unknown_job_reports_no_row():
    job = cancelled("ana")
    Job.objects.all().delete()

    assert reason_codes(job) == ["no-row", "operated"]
    assert why_reasons(job, clock.add_seconds(timestamp_of_id(job.pk), 60))[0].values == {
        "database": "default",
        "seconds": 60,
    }
    for undated in (uuid4(), UUID("ffffffff-ffff-7fff-bfff-ffffffffffff")):
        assert reason_texts(undated) == ["The database default has no job with this id."]


def test_why_runs_at_most_ten_queries_and_reads_no_payload_columns():
    register_live_worker(now=None)
    for job in (
        ready_job(),
        claimed_job(),
        *(make() for code, make in OPERABLE.items() if "paused" not in code),
    ):
        with CaptureQueriesContext(connection) as sent:
            why_reasons(job)
        statements = [each["sql"] for each in sent if "SAVEPOINT" not in each["sql"]]
        assert len(statements) <= 9  # and one for a real clock
        read = re.sub(r"cause\W*(::text)? LIKE", "", " ".join(statements))  # only asked: is it discarded?
        assert not re.search(
            "payload|output|headers|cause|message|traceback", without_retry_error_query(read)
        )


INSTANTS = st.sampled_from([now_plus(-3e10), now_plus(-1), NOW, now_plus(1), now_plus(2.5e11)])
NUMBERS = st.sampled_from([0, 1, LAST_ATTEMPT])
OPTIONAL = ("expires_at", "started_at", "finished_at", "cancel_requested_at", "unroutable_since", "due_at")


@settings(max_examples=100, derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
@given(
    st.integers(0, 7),
    INSTANTS,
    st.fixed_dictionaries(
        {"attempt": NUMBERS, "failures": NUMBERS}, optional=dict.fromkeys(OPTIONAL, INSTANTS)
    ),
)
def test_any_row_has_a_reason(state, lease, columns):
    register_live_worker()
    job = ready_job(state=state, lease_expires_at=lease if state == JobState.RUNNING else None, **columns)

    assert reason_texts(job)[0].endswith(".")
