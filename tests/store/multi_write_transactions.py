"""Each transaction with more than one write: how it is prepared, and how it is run.

`test_failpoints.py` runs them in its own process, and in others that are killed within.
"""

from __future__ import annotations

import base64
import os
import pickle
import signal
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from django.db import connection

from django_backwave.amqp import publish
from django_backwave.amqp.store import inbox
from django_backwave.core.bridge import received_message_id
from django_backwave.core.latches import Parent
from django_backwave.core.outcome import Succeeded
from django_backwave.core.states import JobState
from django_backwave.core.text.jsontext import encode_json
from django_backwave.core.work import to_json
from django_backwave.features.schedules.crontab import parse_rule
from django_backwave.features.schedules.decide import ScheduleRow
from django_backwave.features.schedules.store import enqueue as schedules
from django_backwave.features.schedules.store.operate import set_paused
from django_backwave.models import Attempt, Job, Pause
from django_backwave.store.claim.release import release_unknown_leases
from django_backwave.store.database import failpoint
from django_backwave.store.enqueue import prepared_enqueues
from django_backwave.store.enqueue.enqueue import insert_child_jobs, insert_many, insert_one
from django_backwave.store.enqueue.unique import keys
from django_backwave.store.latches.sweep import LatchSweeper
from django_backwave.store.maintenance import key_retention, retention
from django_backwave.store.maintenance.expire import expire
from django_backwave.store.maintenance.retention import prune
from django_backwave.store.operate import pause
from django_backwave.store.operate.actions import cancel, requeue
from django_backwave.store.operate.change_jobs import run_now
from django_backwave.store.operate.discard import discard
from django_backwave.store.operate.run_again import run_again
from django_backwave.store.running import marks
from django_backwave.store.settle.atomic import CompletionState, atomic_job_transaction
from tests.app.models import Entry
from tests.store.keyed_jobs import (
    prepare_expired_key,
    prepare_replacement,
    prepare_requeue,
    prepare_second_generation,
)
from tests.store.limits.handlers import push
from tests.store.limits.support import start_jobs
from tests.support.factories import (
    FAILED,
    LEASE,
    NOW,
    SUCCEEDED,
    WORKER,
    claim,
    claimed_job,
    job_with_expired_lease,
    make_report,
    new_job,
    now_plus,
    ready_job,
    settle_reports,
)


@dataclass(frozen=True)
class TransactionScenario:
    """`prepare` gives what `run` is told; both happen at `NOW`."""

    prepare: Callable[[], Any]
    run: Callable[[Any], Any]


def prepare_schedule_update():
    row = ScheduleRow.new("code:sync", parse_rule("@hourly"), NOW)
    schedules.insert([row], using="default")
    return schedules.ScheduleUpdate(row, row._replace(done_until=row.next_at), {row.next_at: new_job()})


def insert_child_job(job_id):
    insert_child_jobs([new_job(after=(Parent(job_id),))], using="default", now=NOW)


def prepare_running_parent():
    parent = claimed_job()
    insert_child_job(parent.job_id)
    LatchSweeper().sweep(using="default", now=NOW)
    return make_report(parent)


def prepare_limited_job() -> None:
    """Leave a limited job whose limit and places have their rows."""
    push.enqueue()
    start_jobs()
    push.enqueue()


def receive_message(id) -> None:
    with inbox.receiving_transaction({id: 0}, using="default"):
        Entry.objects.create(key=id.hex, value="")


def transactions_by_failpoint() -> dict[str, TransactionScenario]:
    """Return the transaction that passes each failpoint."""

    def complete(job):
        with atomic_job_transaction(
            CompletionState(),
            job,
            worker=WORKER,
            report=lambda: make_report(job, Succeeded('"done"'), tags=(("shop", "north"),)),
            using="default",
            now=NOW,
        ):
            Entry.objects.create(key=str(job.job_id), value="")

    def many_attempts():
        job = claimed_job()
        Job.objects.filter(pk=job.job_id).update(attempt=120)
        job = job._replace(attempt=120)
        Attempt.objects.bulk_create(
            Attempt(job_id=job.job_id, number=n, worker=WORKER, outcome="failed", finished_at=NOW)
            for n in range(1, 120)
        )
        return job

    def ended():
        job = claimed_job(now=now_plus(-9))
        marks.mark_effect_begun(job.key, "charge", worker=WORKER, using="default", now=now_plus(-9))
        settle_reports(make_report(job), now=now_plus(-9))
        return []

    def command(**changes):
        days = {"deadline": now_plus(300), "known_until": now_plus(86_700)}
        return prepared_enqueues.EnqueueCommand(new_job(), "digest", **days, plain=True)._replace(**changes)

    def two_alike():
        ready_job(queue="both")
        ready_job(queue="both", lease_seconds=5.0)
        return "both"

    again = TransactionScenario(
        prepare_second_generation, lambda job: keys.enqueue([job], using="default", now=NOW)
    )
    take = TransactionScenario(
        two_alike, lambda queue: claim(queue, 9, worker=WORKER, lease=LEASE, using="default", now=NOW)
    )
    settle = TransactionScenario(
        lambda: [many_attempts(), claimed_job()],
        lambda jobs: settle_reports(
            make_report(jobs[0], FAILED, tags=(("shop", "north"),)), make_report(jobs[1], SUCCEEDED)
        ),
    )
    completion = TransactionScenario(many_attempts, complete)
    sweep = TransactionScenario(
        lambda: [job_with_expired_lease(max_attempts=1), job_with_expired_lease()],
        lambda _: expire(jitter=lambda: 0.0, using="default", now=NOW),
    )
    release = TransactionScenario(
        lambda: [claimed_job(), claimed_job()],
        lambda _: release_unknown_leases([], worker=WORKER, using="default", now=NOW),
    )
    by_operator = {"actor": "me", "using": "default", "now": NOW}
    return {
        "claim: group taken": take,
        "settle: rows written": settle,
        "settle: history written": settle,
        "settle: tags written": settle,
        "complete: row written": completion,
        "complete: history written": completion,
        "complete: tags written": completion,
        "enqueue: row written": TransactionScenario(
            lambda: new_job(tags=(("shop", "north"), ("", "urgent"))),
            # On PostgreSQL one job and its tags are one statement, with nothing between.
            lambda job: (
                insert_many([job, new_job()], using="default", now=NOW)
                if connection.vendor == "postgresql"
                else insert_one(job, using="default", now=NOW)
            ),
        ),
        "key: row locked": again,
        "key: generation noted": again,
        "replace: row written": TransactionScenario(
            prepare_replacement, lambda job: keys.enqueue([job], using="default", now=NOW)
        ),
        "forget: keys deleted": TransactionScenario(
            prepare_expired_key, lambda _: key_retention.prune_keys(using="default", now=NOW)
        ),
        "expire: rows written": sweep,
        "expire: history written": sweep,
        "release: row written": release,
        "cancel: rows written": TransactionScenario(
            lambda: [ready_job().pk, claimed_job().job_id], lambda ids: cancel(ids, **by_operator)
        ),
        "requeue: rows written": TransactionScenario(
            lambda: list(cancel([ready_job().pk, ready_job().pk], using="default", now=NOW)),
            lambda ids: requeue(ids, **by_operator),
        ),
        "discard: rows written": TransactionScenario(
            lambda: [ready_job(state=JobState.QUARANTINED, finished_at=NOW).pk],
            lambda ids: discard(ids, **by_operator),
        ),
        "run again: jobs written": TransactionScenario(
            prepare_requeue, lambda ids: run_again(ids, **by_operator)
        ),
        "adjust: rows written": TransactionScenario(
            lambda: [ready_job(run_after=now_plus(99)).pk, ready_job(run_after=now_plus(99)).pk],
            lambda ids: run_now(ids, **by_operator),
        ),
        "pause: row written": TransactionScenario(
            lambda: None, lambda _: pause.pause(Pause.Kind.QUEUE, "mail", **by_operator)
        ),
        "resume: row deleted": TransactionScenario(
            lambda: bool(pause.pause(Pause.Kind.QUEUE, "mail", using="default", now=NOW)),
            lambda _: pause.resume(Pause.Kind.QUEUE, "mail", **by_operator),
        ),
        "prune: jobs deleted": TransactionScenario(
            ended, lambda _: prune(keep_done=1.0, keep_dead=1.0, using="default", now=NOW)
        ),
        "operation: recorded": TransactionScenario(
            command, lambda given: prepared_enqueues.execute_prepared_enqueue(given, using="default", now=NOW)
        ),
        "resolve: tombstone written": TransactionScenario(
            command, lambda given: prepared_enqueues.resolve(given, timeout=9.0, using="default", now=NOW)
        ),
        "prune: operations deleted": TransactionScenario(
            lambda: prepared_enqueues.execute_prepared_enqueue(command(), using="default", now=NOW) and None,
            lambda _: retention.prune_enqueue_records(using="default", now=now_plus(99_999)),
        ),
        "enqueue: latches written": TransactionScenario(lambda: ready_job().pk, insert_child_job),
        "unblock: latches opened": TransactionScenario(prepare_running_parent, settle_reports),
        "unblock: children freed": TransactionScenario(prepare_running_parent, settle_reports),
        "announce: latches written": TransactionScenario(
            lambda: insert_child_job(claimed_job().job_id),
            lambda _: LatchSweeper().sweep(using="default", now=NOW),
        ),
        "react: jobs written": TransactionScenario(
            lambda: make_report(
                claimed_job(max_attempts=1, reaction=encode_json(to_json(new_job()))), FAILED
            ),
            settle_reports,
        ),
        "lane: jobs taken": TransactionScenario(prepare_limited_job, lambda _: start_jobs()),
        "outgoing: row written": TransactionScenario(
            lambda: None, lambda _: publish("orders", "paid", 1, sequence="a")
        ),
        "receive: row written": TransactionScenario(
            lambda: received_message_id("payments", "m1"), receive_message
        ),
        "schedule: jobs written": TransactionScenario(
            prepare_schedule_update, lambda move: schedules.apply_updates([move], using="default")
        ),
        "schedule: row changed": TransactionScenario(
            prepare_schedule_update, lambda move: set_paused(move.before, True, actor="ana", using="default")
        ),
    }


def encode_for_command_line(value: Any) -> str:
    """Return a value as a word for a command line."""
    return base64.b64encode(pickle.dumps(value)).decode()


def die_at(point: str, given: str) -> None:
    """Run the transaction that passes a failpoint, and kill this process there."""
    failpoint.arm(point, lambda: os.kill(os.getpid(), signal.SIGKILL))
    transactions_by_failpoint()[point].run(pickle.loads(base64.b64decode(given)))  # noqa: S301 - our own
