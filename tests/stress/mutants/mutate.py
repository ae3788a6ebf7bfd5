"""Break the fence, the sweep, the claim, the claim ahead and the cancel on purpose, one condition at a time.

`make mutate` runs this: each mutant is a copy of the tree with one condition taken out of the store's source,
on one of the paths that have it. A test must turn red for each, or this ends with 1. A mutant whose text is
no longer found is a failure, too: somebody has changed the code, and has to change this list with it.

`killers.json` remembers the test that killed each mutant, and the next run tries that one first.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from tests.support.postgres_server import PostgresServer

ROOT = Path(__file__).resolve().parents[3]
COPIED = ("django_backwave", "tests", "pyproject.toml", "README.md", "CHANGELOG.md")
KILLERS = Path(__file__).resolve().with_name("killers.json")
PATIENCE, HANG = 300, 60  # seconds for one mutant, and for one that is meant to hang
KILLED, SURVIVED = "killed", "SURVIVED: no test noticed"
SQLITE, POSTGRES = "sqlite", "postgres"


@dataclass(frozen=True)
class Mutant:
    """One condition taken out.

    `tests`: files below tests/store that shall notice. `hangs`: they notice only by never ending.
    """

    name: str
    file: str
    old: str
    new: str
    database: str
    tests: tuple[str, ...] = ("test_fence", "test_fence_conditions")
    hangs: bool = False


def _guard(condition: str, line: str, database: str = POSTGRES) -> Mutant:
    return Mutant(f"batch guard without {condition}", "store/fence.py", line, "", database)


FENCE = [
    _guard("worker", "    AND j.worker = %(worker)s\n"),
    _guard("attempt", "    AND j.attempt = {{attempt}}\n"),
    _guard("expiry", "    AND j.lease_expires_at > {{now}}\n"),
    _guard("state", "    AND j.state + 0 = {JobState.RUNNING.value}\n"),
    *(
        Mutant(f"row guard without {condition}", "store/fence.py", old, new, SQLITE)
        for condition, old, new in (
            ("worker", ".filter(worker=worker, attempt=attempt)", ".filter(attempt=attempt)"),
            ("attempt", ".filter(worker=worker, attempt=attempt)", ".filter(worker=worker)"),
            ("expiry", ".filter(lease_expires_at__gt=clock.current_time(using, now))", ""),
        )
    ),
    Mutant(
        "queryset without worker",
        "models/lease.py",
        "self.filter(worker=worker, attempt=attempt)",
        "self.filter(attempt=attempt)",
        SQLITE,
    ),
    Mutant(
        "queryset without attempt",
        "models/lease.py",
        "self.filter(worker=worker, attempt=attempt)",
        "self.filter(worker=worker)",
        SQLITE,
    ),
    Mutant(
        "queryset without expiry",
        "models/lease.py",
        "self.filter(lease_expires_at__gt=now)",
        "self.all()",
        SQLITE,
    ),
    Mutant(
        "queryset without state",
        "models/lease.py",
        "queryset.filter(state=JobState.RUNNING.value)",
        "queryset",
        SQLITE,
    ),
    Mutant(
        "settle past the fence",
        "store/portable/settle.py",
        "fence.write(job_ids, group[0].key.attempt, worker, values, using=using, now=now)",
        "fence.Lease.objects.using(using).of(job_ids).update(**values)",
        SQLITE,
    ),
    Mutant(
        "heartbeat past the fence",
        "store/portable/renew.py",
        "fence.write(job_ids, keys[0].attempt, worker, values, using=using, now=now)",
        "fence.Lease.objects.using(using).of(job_ids).update(**values)",
        SQLITE,
        ("test_fence", "running/test_heartbeat", "test_fence_conditions"),
    ),
    Mutant(
        "completion past the fence",
        "store/postgres/complete.py",
        "WHERE {fence.batch_guard_sql(instant)}",
        "WHERE j.id = v.id",
        POSTGRES,
        ("test_fence_conditions",),
    ),
    Mutant(
        "completion by the time of its BEGIN",
        "store/postgres/complete.py",
        "fence.batch_guard_sql(instant)",
        "fence.batch_guard_sql(instant.replace('clock_timestamp', 'now'))",
        POSTGRES,
        ("settle/test_atomic",),
    ),
    Mutant(
        "completion that leaves constraints to the commit",
        "store/postgres/complete.py",
        '"SET CONSTRAINTS ALL IMMEDIATE",',
        "",
        POSTGRES,
        ("settle/test_atomic",),
    ),
    Mutant(
        "completion past the fence, portable",
        "store/portable/complete.py",
        "leases.held_by(worker, settlement.key.attempt)",
        "leases",
        SQLITE,
        ("test_fence_conditions",),
    ),
    Mutant(
        "release past the fence",
        "store/claim/release.py",
        "fence.write([key.job_id], key.attempt, worker, values, using=using, now=now)",
        "fence.Lease.objects.using(using).of([key.job_id]).update(**values)",
        SQLITE,
        ("test_fence", "claim/test_release", "test_fence_conditions"),
    ),
]

SWEEP = [
    Mutant(
        f"sweep without {condition}",
        "store/maintenance/expire.py",
        "leases.held_by(lease.worker, lease.attempt).expired(at)",
        new,
        SQLITE,
        ("maintenance/test_expired_leases", "test_fence"),
    )
    for condition, new in (
        ("worker", "leases.filter(attempt=lease.attempt).expired(at)"),
        ("attempt", "leases.held_by(lease.worker).expired(at)"),
        ("expiry", "leases.held_by(lease.worker, lease.attempt)"),
    )
]

_IN_TIME = "AND j.due_at <= {statement} AND COALESCE(j.expires_at > {statement}, true)"

CLAIM = [
    Mutant(f"claim {name}", "store/postgres/claim.py", old, new, POSTGRES, ("claim/test_claim",))
    for name, old, new in (
        (
            "of another queue",
            "j.queue = {queue} AND j.priority = level.priority",
            "j.priority = level.priority",
        ),
        ("before it is due", "AND j.due_at <= {statement}", ""),
        (
            "that waits for locked rows",
            "FOR NO KEY UPDATE OF j SKIP LOCKED) due",
            "FOR NO KEY UPDATE OF j) due",
        ),
        ("without a lock", "FOR NO KEY UPDATE OF j SKIP LOCKED) due", ") due"),
        ("without an attempt", "ELSE j.attempt + 1 END", "ELSE j.attempt END"),
    )
] + [
    Mutant(f"claim {name}", "store/portable/claim.py", old, new, SQLITE, ("claim/test_claim",))
    for name, old, new in (
        (
            "of another queue, portable",
            "queue=queue, priority=priority, due_at__lte=at",
            "priority=priority, due_at__lte=at",
        ),
        (
            "before it is due, portable",
            "queue=queue, priority=priority, due_at__lte=at",
            "queue=queue, priority=priority",
        ),
        ("without an attempt, portable", " attempt=attempt + 1,\n", " attempt=attempt,\n"),
        ("of what a rival took, portable", ".filter(pk__in=ids, attempt=attempt)", ".filter(pk__in=ids)"),
    )
]

EXPIRY = [
    Mutant(f"claim {name}", file, old, new, database, ("maintenance/test_expired_jobs",))
    for name, file, old, new, database in (
        (
            "of expired jobs",
            "store/postgres/claim.py",
            "{has_expired} AS late",
            "false AS late",
            POSTGRES,
        ),
        (
            "that counts an expired job's attempt",
            "store/postgres/claim.py",
            "CASE WHEN pick.unrun THEN j.attempt ELSE j.attempt + 1 END",
            "j.attempt + 1",
            POSTGRES,
        ),
        (
            "that steps over expired jobs",
            "store/postgres/claim.py",
            "AND j.due_at <= {statement}",
            _IN_TIME,
            POSTGRES,
        ),
        (
            "of expired jobs, portable",
            "store/portable/claim.py",
            "if pick.expires_at and to_utc(pick.expires_at) <= at]",
            "if at is None]",
            SQLITE,
        ),
    )
] + [
    Mutant(f"expiry {name}", file, old, new, SQLITE, ("maintenance/test_expired_jobs",))
    for name, file, old, new in (
        (
            "of jobs still in time",
            "store/maintenance/expire.py",
            "filter(state__in=states, expires_at__lte=at)",
            "filter(state__in=states)",
        ),
        (
            "of finished jobs",
            "store/common/end_columns.py",
            "jobs.filter(state__in=PENDING).update",
            "jobs.update",
        ),
        ("of what waits only", "store/maintenance/expire.py", "state__in=states", "state=WAITING"),
    )
]

CANCEL = [
    Mutant(
        "cancel that a failure forgets",
        "store/postgres/settle.py",
        'held.asked AND {_array_element("states", "smallint", "v")} <> {SUCCEEDED} AS cancelled',
        "false AS cancelled",
        POSTGRES,
        ("settle/test_settle",),
    ),
    Mutant(
        "cancel that a success loses to",
        "store/postgres/settle.py",
        'held.asked AND {_array_element("states", "smallint", "v")} <> {SUCCEEDED} AS cancelled',
        "held.asked AS cancelled",
        POSTGRES,
        ("settle/test_settle",),
    ),
    Mutant(
        "cancel that a failure forgets, portable",
        "store/portable/settle.py",
        "each if cancels[each.job_id] is None else _apply_cancel_request(each)",
        "each",
        SQLITE,
        ("settle/test_settle",),
    ),
    Mutant(
        "cancel that the sweep forgets",
        "store/maintenance/expire.py",
        "if not lease.cancelled:",
        "if True:",
        SQLITE,
        ("maintenance/test_expired_leases",),
    ),
    Mutant(
        "cancel of a finished job",
        "store/operate/actions.py",
        "filter(pk__in=states, state__in=UNFINISHED)",
        "filter(pk__in=states)",
        SQLITE,
        ("operate/test_cancel_and_requeue",),
    ),
]

OPERATE = [
    Mutant(
        "change of a job that runs or has ended",
        "store/operate/change_jobs.py",
        "filter(pk__in=states, state__in=PENDING)",
        "filter(pk__in=states)",
        SQLITE,
        ("operate/test_reschedule_and_change",),
    ),
    Mutant(
        "requeue of a job that may not be",
        "store/operate/actions.py",
        "for job_id in going if states[job_id] in _REQUEUEABLE]",
        "for job_id in going]",
        SQLITE,
        ("operate/test_cancel_and_requeue",),
    ),
    Mutant(
        "slice that does not check its filter again",
        "store/operate/actions.py",
        "filter(matching or Q(), pk__in=ids)",
        "filter(pk__in=ids)",
        SQLITE,
        ("operate/test_bulk",),
    ),
    Mutant(
        "claim of a paused name",
        "store/postgres/claim.py",
        "\n    AND j.name <> ALL(%(without)s::varchar[])",
        "",
        POSTGRES,
        ("operate/test_pause",),
    ),
    Mutant(
        "claim of a paused name, portable",
        "store/portable/claim.py",
        ".exclude(name__in=skip_names)",
        "",
        SQLITE,
        ("operate/test_pause",),
    ),
    Mutant(
        "claim that looks for ever at the same window",
        "store/common/paused_names.py",
        "return _index_ranges(window.after, window.end)",
        "return _index_ranges(None, None)",
        SQLITE,
        ("operate/test_pause",),
    ),
    Mutant(
        "window that steps over what is due later",
        "store/common/paused_names.py",
        "filter(priority=priority, due_at__lte=clock.statement_time(using, now))",
        "filter(priority=priority)",
        SQLITE,
        ("operate/test_pause",),
    ),
]

_TURN = ("claim/test_settle_and_claim",)

AHEAD = [
    Mutant(
        "lease that ends unheard",
        "core/driver/held_attempts.py",
        "self._none_lapses_before = min(self._none_lapses_before, held.lease_ends)",
        "pass",
        SQLITE,
        ("../core/test_prefetch",),
    ),
    Mutant(
        "cancel that is told as a success",
        "store/postgres/settle.py",
        "THEN -place ELSE place END",
        "THEN place ELSE place END",
        POSTGRES,
        ("settle/test_settle",),
    ),
    Mutant(
        "claim ahead of more who may not wait than there are slots",
        "store/postgres/claim.py",
        "WHERE unrun OR may_wait OR nth <= %(slots)s",
        "WHERE unrun OR may_wait OR nth <= %(slots)s + 1",
        POSTGRES,
        _TURN,
    ),
    Mutant(
        "claim ahead that counts everybody for a slot",
        "store/postgres/claim.py",
        "count(*) FILTER (WHERE NOT (unrun OR may_wait))",
        "count(*)",
        POSTGRES,
        _TURN,
    ),
    Mutant(
        "claim ahead that counts no running number",
        "store/postgres/claim.py",
        "OVER (ROWS UNBOUNDED PRECEDING)",
        "OVER ()",
        POSTGRES,
        _TURN,
    ),
    *(
        Mutant(f"claim ahead of {name}", "store/postgres/claim.py", old, new, POSTGRES, _TURN)
        for name, old, new in (
            ("a job with failures", "j.failures = 0 AND j.max_attempts > 1", "j.max_attempts > 1"),
            ("a job in its last attempt", "j.failures = 0 AND j.max_attempts > 1", "j.failures = 0"),
            ("a job with a time to start", " AND j.expires_at IS NULL", ""),
        )
    ),
    *(
        Mutant(f"claim ahead of {name}, portable", "store/portable/claim.py", old, new, SQLITE, _TURN)
        for name, old, new in (
            (
                "more who may not wait than there are slots",
                "need_slot[request.slots :]",
                "need_slot[request.slots + 1 :]",
            ),
            ("nobody who may not wait", "need_slot[request.slots :]", "need_slot"),
            ("a job with failures", "failures == 0 and max_attempts > 1", "max_attempts > 1"),
            ("a job in its last attempt", "failures == 0 and max_attempts > 1", "failures == 0"),
            ("a job with a time to start", " and expires_at is None", ""),
        )
    ),
    *(
        Mutant(f"watermark {name}", "store/postgres/claim.py", old, new, POSTGRES, _TURN)
        for name, old, new in (
            (
                "that claims its own job again",
                "AND (j.due_at, j.id) > (COALESCE(past",
                "AND (j.due_at, j.id) >= (COALESCE(past",
            ),
            ("of another priority", "ON past.priority = level.priority", "ON true"),
            (
                "by instants alone",
                "COALESCE(past.id, '00000000-0000-0000-0000-000000000000')",
                "'ffffffff-ffff-ffff-ffff-ffffffffffff'",
            ),
            (
                "that is ignored",
                "hinted=request.windows is None and bool(request.start_after)",
                "hinted=False",
            ),
            (
                "while names are left alone",
                "hinted=request.windows is None and bool(request.start_after)",
                "hinted=bool(request.start_after)",
            ),
        )
    ),
    Mutant(
        "turn that settles nothing",
        "store/settle/settle.py",
        "result = in_one_round_trip(settlements, windowed,",
        "result = in_one_round_trip([], windowed,",
        POSTGRES,
        _TURN,
    ),
    Mutant(
        "batch guard that the index of leases serves",
        "store/fence.py",
        "AND j.state + 0 = {",
        "AND j.state = {",
        POSTGRES,
        ("../performance/store/test_settle_and_claim_plans",),
    ),
    *(
        Mutant(name, file, old, new, SQLITE, ("../core/test_prefetch", "../worker/running/test_slots"))
        for name, file, old, new in (
            (
                "withdrawal of what has begun",
                "worker/running/slots.py",
                "waiting = list(self._waiting)",
                "waiting = []",
            ),
            (
                "withdrawal that leaves what it takes",
                "worker/running/slots.py",
                "for execution in waiting if execution.job.key not in keys)",
                "for execution in waiting)",
            ),
            (
                "withdrawal that counts for max_jobs",
                "core/driver/driver.py",
                "self._started_count -= count",
                "pass",
            ),
            (
                "withdrawal upon withdrawal",
                "core/driver/driver.py",
                "if not self._prefetched_count or self._withdrawing or not among:",
                "if not self._prefetched_count or not among:",
            ),
            (
                "claims during a withdrawal",
                "core/driver/driver.py",
                "if self._withdrawing or not self._pauses.known or",
                "if not self._pauses.known or",
            ),
            (
                "slots for those who wait",
                "core/driver/driver.py",
                "slots = min(room, max(0, self.options.concurrency - self._attempts.busy_count))",
                "slots = room",
            ),
            (
                "starts of those who may wait first",
                "core/driver/driver.py",
                'key=attrgetter("may_prefetch"))',
                'key=attrgetter("may_prefetch"), reverse=True)',
            ),
        )
    ),
]

IDENTITY = [
    Mutant(
        "key that is not held while it waits",
        "store/enqueue/unique/keys.py",
        "if generations.lock_pending_jobs(plan.ids_to_lock, using, savepoint=len(jobs) > 1):",
        "if True:",
        POSTGRES,
        ("enqueue/unique/test_races",),
    ),
    Mutant(
        "key whose older generations are not looked for",
        "store/enqueue/unique/generations.py",
        "Exact(Subquery(others, IntegerField()), 0), ",
        "",
        SQLITE,
        ("enqueue/unique/test_keys",),
    ),
    Mutant(
        "key whose job counts as unstarted after a lapse",
        "store/enqueue/unique/generations.py",
        "if is_known and ",
        "if ",
        SQLITE,
        ("enqueue/unique/test_keys",),
    ),
    Mutant(
        "requeue beside an unfinished generation",
        "store/enqueue/unique/existing_jobs.py",
        "        if job.key_id in busy:\n            refused.add(job.pk)\n        elif",
        "        if",
        SQLITE,
        ("enqueue/unique/test_keys",),
    ),
    Mutant(
        "prune that does not tell the key",
        "store/enqueue/unique/existing_jobs.py",
        "            row.settled_as = generations.effective_state(job).value\n",
        "",
        SQLITE,
        ("enqueue/unique/test_keys",),
    ),
    Mutant(
        "prepared enqueue after its deadline",
        "store/enqueue/prepared_enqueues.py",
        "            if at > command.deadline:\n                until =",
        "            if False:\n                until =",
        SQLITE,
        ("enqueue/test_prepared_enqueue",),
    ),
    Mutant(
        "prepared enqueue of other work",
        "store/enqueue/prepared_enqueues.py",
        "_recorded_result(command, _verify_digest(command, row), using)",
        "_recorded_result(command, row, using)",
        SQLITE,
        ("enqueue/test_prepared_enqueue",),
    ),
    Mutant(
        "verdict without a fence of the job's id",
        "store/enqueue/prepared_enqueues.py",
        "if command.plain and not insert_new([_build_placeholder_job(command.job, at)], using):",
        "if False:",
        SQLITE,
        ("enqueue/test_prepared_enqueue",),
    ),
]

SCHEDULES = [
    Mutant(
        "a schedule's row is not compared",
        "features/schedules/store/enqueue.py",
        "if move.before in mine or",
        "if mine or",
        SQLITE,
        ("../conformance/test_g13_schedules",),
    ),
]

LATCHES = [
    Mutant(name, f"store/{file}.py", old, new, POSTGRES, ("../conformance/test_g14_after",))
    for name, file, old, new in [
        ("the busy statement ends parents", "postgres/settle", "AND {only_if}", ""),
        (
            "a parent with blocked children loses its flag",
            "latches/unblock",
            "MUST_UNBLOCK if has_due else BLOCKING if has_shut else None",
            "None",
        ),
        (
            "a slice of the children counts as all",
            "latches/unblock",
            "start == 0 and len(mine) == len(page) < BATCH_SIZE",
            "True",
        ),
        ("a claimed parent stays locked", "latches/add", "if len(ids) < len(states):", "if False:"),
    ]
]

LIMITS = [
    Mutant(name, "store/postgres/lanes.py", old, "", POSTGRES, ("../conformance/test_g15_limits",))
    for name, old in [
        ("a place is taken twice", "AND p.fence = g.seen"),
        ("a pace is spent twice", "AND l.takes = g.takes"),
    ]
]

BRIDGE = [
    Mutant(name, file, old, new, SQLITE, (f"../conformance/{tests}",))
    for name, file, old, new, tests in [
        (
            "a copy is applied",
            "amqp/store/inbox.py",
            "return insert_new(rows, using)",
            "return insert_new(rows, using) | {*ids}",
            "test_g17_messages_in",
        ),
        (
            "messages share a transaction unasked",
            "amqp/consuming/applier.py",
            "min(receiver.batch, max_batch_size)",
            "max_batch_size",
            "test_g17_messages_in",
        ),
        (
            "a failed batch is not tried message by message",
            "amqp/consuming/applier.py",
            "if len(batch) == 1:",
            "if True:",
            "../amqp/test_receiving",
        ),
        (
            "a message may crash every consumer",
            "amqp/consuming/applier.py",
            'self._hand_over(known, "a consumer ended while it tried this message")',
            "self._apply_new([known])",
            "../amqp/test_receiving",
        ),
        (
            "a sequence is sent backwards",
            "amqp/store/message_sequences.py",
            'order_by("sequence", "pk")',
            'order_by("sequence", "-pk")',
            "test_g16_messages_out",
        ),
    ]
] + [
    Mutant(
        f"{name} on PostgreSQL",
        "amqp/store/inbox.py",
        old,
        new,
        POSTGRES,
        ("../conformance/test_g17_messages_in", "../amqp/test_receiving"),
    )
    for name, old, new in [
        ("a copy is applied", "ON CONFLICT DO NOTHING", "ON CONFLICT (id) DO UPDATE SET digest = 0"),
        ("a message with a job is applied", "k.id = m.key_id AND", "false AND"),
    ]
]

RUNNERS = [
    Mutant(name, f"features/runners/{file}.py", old, new, SQLITE, ("../features/runners/test_workers",))
    for name, file, old, new in (
        (
            "a runner's commit is not announced",
            "child_execution",
            "            self._send(messages.Committing(success))\n",
            "",
        ),
        (
            "a killed runner's commit is not in doubt",
            "parent_execution",
            "if self.recorded is not None and not self.is_committed:",
            "if False:",
        ),
        (
            "a runner is killed for the lease that its commit has ended",
            "parent_execution",
            "            self.switch.mark_completed()\n",
            "            pass\n",
        ),
    )
]

CELERY = [
    Mutant(name, "store/running/marks.py", old, new, database, ("../contrib/celery/test_start_marks",))
    for name, old, new, database in (
        ("start past the fence", "{fence.single_job_guard_sql(now_sql)}", "j.id = %(id)s", POSTGRES),
        ("start that waits for no cancel", '"FOR NO KEY UPDATE"', '""', POSTGRES),
        ("start of a cancelled task, portable", "AND j.cancel_requested_at IS NULL", "", SQLITE),
    )
]

STEPS = [
    Mutant(name, file, old, new, SQLITE, ("../features/steps/test_store",))
    for name, file, old, new in (
        (
            "step's mark past the fence",
            "store/running/marks.py",
            "{fence.single_job_guard_sql(now_sql)}",
            "j.id = %(id)s",
        ),
        ("step's done mark overwritten", "store/running/marks.py", "{marks}.done_at IS NULL", "1 = 1"),
        (
            "step's transaction commits though the fence refused",
            "store/settle/atomic.py",
            "if not write(began, permit):\n                raise LeaseGone",
            "write(began, permit)",
        ),
        (
            "step's reset of the failures past the fence",
            "features/steps/store/marks.py",
            "fence.write([key.job_id], key.attempt, worker, values, using=using, now=now)",
            "fence.Lease.objects.using(using).of([key.job_id]).update(**values)",
        ),
        (
            "step's event deleted outside the mark's transaction",
            "features/steps/waits.py",
            "state.marks.write_with(take, then=remove)",
            "(lambda step: remove() or state.marks.write(step))(take())",
        ),
        (
            "step's event no longer fresh while its job runs",
            "features/steps/store/events.py",
            "queries.lock_skipping_locked(job_ids, using).items() if state != RUNNING]",
            "queries.lock_skipping_locked(job_ids, using).items()]",
        ),
        (
            "step's wait settled without a wake",
            "store/settle/settle.py",
            'add_ons.call_hook("receiving", receiving, using=using, now=now)',
            "pass",
        ),
    )
]

PARTS = [
    *(
        Mutant(
            f"wait_for {name}",
            f"features/steps/{file}.py",
            old,
            new,
            SQLITE,
            ("../conformance/test_g19_steps",),
        )
        for name, file, old, new in (
            ("outside its mark's transaction", "parts", "enqueue_parts, True", "enqueue_parts, False"),
            ("enqueues in each attempt", "parts", 'if "latches" not in step.detail', "if True"),
            ("forgets a part's failure", "parts", "with_detail(states=states)", "with_detail(states={})"),
            (
                "waits again after its end",
                "store/parts",
                "add.set_ended_as(opened_by_failure, using, ended_as=BY_HAND)",
                "pass",
            ),
            ("passes an unfinished part", "store/parts", "return False", "return True"),
            ("passes a cancelled part", "store/parts", "opens_latch(self.if_failed, self.ended_as) and ", ""),
            ("passes a requeued part", "store/parts", " and self.state in TERMINAL", ""),
            ("misses an early success", "store/parts", "unblock.free_children(job_ids, at, using)", "pass"),
            (
                "misses an early failure",
                "store/parts",
                "_shut_latches_of_failed_parts(job_ids, using)",
                "pass",
            ),
            ("hides an early failure from the sweep", "store/parts", ", fresh=True", ""),
            (
                "accepts the job's child",
                "store/circular_waits",
                " and not any(_children_and_parents(is_fresh, using))",
                "",
            ),
        )
    ),
    Mutant(
        "wait_for looks for a cycle without the lock",
        "features/steps/store/circular_waits.py",
        "take_named_lock(_LOCK_NAME, using=using)",
        "pass",
        POSTGRES,
        ("../conformance/test_g19_steps",),
    ),
]

LOOPS = [
    Mutant(f"loop {name}", f"features/steps/{file}.py", old, new, SQLITE, ("../conformance/test_g21_loops",))
    for name, file, old, new in (
        ("row outside its position's transaction", "loops/atomic_loop", "atomic=True)\n", "atomic=False)\n"),
        (
            "resumed from its start",
            "loops/row_loop",
            "LoopPosition.decode(step.result)\n        is_resumed",
            "LoopPosition()\n        is_resumed",
        ),
        ("position moved back by an error", "loops/row_loop", "result=None, detail=detail", "detail=detail"),
        ("position erased by an error", "store/marks", 'del values["result"]', "pass"),
        (
            "position past unfinished rows",
            "loops/plain_loop",
            "after=keys[-1]",
            "after=self._page[-1][0] if self._page else keys[-1]",
        ),
        ("repeats the rows before an error", "loops/plain_loop", "if not finished or", "if True or"),
        (
            "resumed with a whole page",
            "loops/plain_loop",
            "self._position.done < self._singly_until",
            "False",
        ),
        ("ignores a stop within a page", "loops/plain_loop", " or self._is_asked_to_stop()", ""),
        ("without its last row", "loops/keyset", '"lte", last) &', '"lt", last) &'),
        ("meets its own rows", "loops/keyset", "return isinstance(field, AutoField)", "return True"),
    )
] + [
    Mutant(
        "loop position without the fence on PostgreSQL",
        "features/steps/store/loops.py",
        "{fence.single_job_guard_sql(now_sql)}",
        "j.id = %(id)s",
        POSTGRES,
        ("../conformance/test_g21_loops",),
    ),
    Mutant(
        "loop chooses a repeated list again",
        "features/steps/loops/list_loop.py",
        "_Batch.recorded_in(step, after=self._position.after)",
        "None",
        SQLITE,
        ("../features/steps/loops/test_repeated_lists",),
    ),
    Mutant(
        "loop lists only its first chunk of keys",
        "features/steps/loops/row_sources.py",
        "if len(keys) == key_list.CHUNK_SIZE:",
        "if False:",
        SQLITE,
        ("../features/steps/loops/test_key_list",),
    ),
]

SEQUENCES = [
    Mutant(f"sequence {name}", f"store/sequences/{file}.py", old, new, POSTGRES, (tests,))
    for name, file, old, new, tests in (
        (
            "joined without its lock",
            "append",
            "    lock_sequences((job.sequence for job in jobs), using=using)\n",
            "",
            "../conformance/test_g20_sequences",
        ),
        (
            "with two heads in one batch",
            "append",
            "        without_head.discard(sequence_ids.get(job.id))\n",
            "",
            "../conformance/test_g20_sequences",
        ),
        (
            "head freed after it has gone to the end",
            "advance",
            "    unblock.free_children(heads, ",
            "    unblock.free_children(list(locked), ",
            "sequences/test_races",
        ),
    )
]

SEQUENCE_STATEMENT = [
    Mutant(
        f"sequence's statement {name}",
        f"store/postgres/{file}.py",
        old,
        new,
        POSTGRES,
        ("sequences/test_settle",),
    )
    for name, file, old, new in (
        ("frees a head that has gone to the end", "sequences", "OF j, e SKIP", "OF j SKIP"),
        (
            "passes a job that will be retried",
            "sequences",
            " WHERE cancelled OR state IN ({_LEFT_STATES})",
            "",
        ),
        ("lets the next job overtake", "sequences", "GREATEST(j.due_at, {now_sql})", "j.due_at"),
        ("claims past a skipped job", "batch", ", only_if=ALL_SETTLED", ""),
        ("leaves a new child to the sweep", "batch", "HAS_NO_CHILDREN if sequences else ", ""),
    )
]

_PERMITS = "store/common/permits.py"

PERMITS = [
    Mutant(name, file, old, new, POSTGRES, ("../conformance/test_g23_permits",))
    for name, file, old, new in (
        (
            "permit granted past the fence",
            _PERMITS,
            "    if at is None or not",
            "    at = at or clock.read(using)\n    if not",
        ),
        ("permit granted over a used one", _PERMITS, ".allows_ending(key.job_id):", ":"),
        ("permit used by another job", _PERMITS, '"job_id": key.job_id, ', ""),
        ("permit used by another attempt", _PERMITS, '"attempt": key.attempt, ', ""),
        ("permit used twice", _PERMITS, "lease_end), done_at=None", "lease_end)"),
        (
            "permit used after the lease",
            _PERMITS,
            "LessThan(now, lease_end), ",
            "",
        ),
        ("revoked permit kept", _PERMITS, "rows.filter(pk=permit_id)._raw_delete(using)", "pass"),
        ("locked permit taken for revoked", _PERMITS, "    revoked.committing.update(found.values())\n", ""),
        ("used permit taken for unused", _PERMITS, "if output is None and detail is None:", "if True:"),
        (
            "sweep ignores permits",
            "store/maintenance/expire.py",
            "revoke([lease.pk for lease in leases]",
            "revoke([]",
        ),
        (
            "release ignores permits",
            "store/claim/release.py",
            "revoke([key.job_id for key in unknown]",
            "revoke([]",
        ),
        ("quarantine ignores permits", "store/common/quarantine.py", "revoke(running", "revoke([]"),
        (
            "timeout ignores permits",
            "store/common/settlements.py",
            " or decision.outcome is AttemptOutcome.TIMED_OUT\n",
            "\n",
        ),
        (
            "settle ignores a report's permit",
            "store/common/settlements.py",
            "= report.may_hold_permit or ",
            "= ",
        ),
    )
]

_LATE_RENEWAL = ("../core/test_late_renewal",)
_GRACE = ("maintenance/test_lease_grace",)
_GIVEN_UP = ("settle/test_given_up",)
_TAKEOVER = ("../worker/recovery/test_default_takeover",)
_STUCK = ("../worker/recovery/test_stuck_handlers",)
_OUTAGES = ("../worker/recovery/test_outages",)

RECOVERY = [
    Mutant(f"recovery: {name}", file, old, new, database, tests)
    for file, database, tests, changes in (
        (
            "core/driver/driver.py",
            SQLITE,
            _LATE_RENEWAL,
            (
                (
                    "late renewal after a freeze",
                    "self._thawed_at < held.lease_ends <= now",
                    "held.lease_ends <= now",
                ),
                (
                    "late renewal after a suspend",
                    "self._thawed_at < held.lease_ends <= now",
                    "self._thawed_at < held.lease_ends",
                ),
                ("freeze just before the late renewal", "Renewal.LAPSED or event.is_late", "Renewal.LAPSED"),
                (
                    "report dropped before the late renewal",
                    "held.renewed_during_settle or self._may_renew_late(held, now)",
                    "held.renewed_during_settle",
                ),
                (
                    "report dropped during the late renewal",
                    "held.renewed_during_settle or self._may",
                    "self._may",
                ),
            ),
        ),
        (
            "client/stop_switch.py",
            SQLITE,
            _LATE_RENEWAL,
            (
                (
                    "a seen loss is forgotten",
                    "            self.has_given_up = True\n",
                    "            return True\n",
                ),
            ),
        ),
        (
            "store/portable/renew.py",
            SQLITE,
            ("running/test_heartbeat",),
            (
                ("every renewal is late", "    if late:\n", "    if True:\n"),
                (
                    "late renewal of another's lease",
                    "fence.unswept_leases(job_ids, keys[0].attempt, worker, using=using)",
                    "Lease.objects.using(using).of(job_ids)",
                ),
            ),
        ),
        (
            "store/postgres/renew.py",
            POSTGRES,
            ("running/test_heartbeat",),
            (("every renewal is late, in SQL", " if late else now_sql", ""),),
        ),
        (
            "store/settle/settle.py",
            POSTGRES,
            _GIVEN_UP,
            (
                ("given-up report is written", "if each.report.has_given_up and", "if False and"),
                (
                    "given-up report is written with a claim",
                    "report.has_given_up or isinstance",
                    "isinstance",
                ),
            ),
        ),
        (
            "store/maintenance/lease_grace.py",
            POSTGRES,
            _GRACE,
            (
                ("no grace", "grace_passed < lease.grace", "grace_passed < 0"),
                ("notice of an earlier lease counts", " and lease.notice_from <= notice.at", ""),
                ("a second outage uses up the grace", "0 < gap <= MAX_GAP_SECONDS", "0 < gap"),
                ("stored notice is ignored", "earlier.get(lease, stored)", "earlier.get(lease)"),
                ("notice is not remembered", "earlier.get(lease, stored)", "stored"),
                ("notice despite a locked table", '.filter(pk=UNUSED_ID).update(worker="")', ""),
                ("notice without a write", "if not has_written:", "if False:"),
            ),
        ),
        (
            "store/maintenance/expire.py",
            SQLITE,
            _GRACE,
            (
                (
                    "sweep ends a lease that it has not checked",
                    "leases.expired(spared.checked_at).exclude",
                    "leases.exclude",
                ),
            ),
        ),
        (
            "worker/running/state.py",
            POSTGRES,
            _OUTAGES,
            (("given-up attempt commits", "            raise LeaseGone\n", "            return\n"),),
        ),
        (
            "worker/running/once.py",
            POSTGRES,
            _OUTAGES,
            (("given-up attempt ends its once() block", "if self._switch.has_given_up:", "if False:"),),
        ),
        (
            "worker/maintenance/takeover.py",
            SQLITE,
            _TAKEOVER,
            (
                ("take-over of a living worker", "system.is_process_gone(self.pid) and not", "not"),
                ("take-over beside a subprocess", " and not system.has_living_descendants(self.pid)", ""),
                (
                    "take-over from another container",
                    "(trusts_name or activity.process_scope == scope)",
                    "True",
                ),
                ("take-over of a worker's long lease", "if is_lengthened(neighbour.lease):", "if False:"),
                ("take-over of a job's long lease", " if key not in activity.with_own_lease", ""),
            ),
        ),
        (
            "worker/hand_on.py",
            SQLITE,
            _STUCK,
            (
                ("exit shortens a worker's long lease", " or is_lengthened(runtime.options.lease)", ""),
                ("exit shortens a job's long lease", " if job.lease_seconds is None", ""),
                ("a subprocess starts after the exit's last check", "    block_new_subprocesses()\n", ""),
            ),
        ),
    )
    for name, old, new in changes
]

MUTANTS = [
    *FENCE,
    *SWEEP,
    *CLAIM,
    *EXPIRY,
    *CANCEL,
    *OPERATE,
    *AHEAD,
    *IDENTITY,
    *SCHEDULES,
    *LATCHES,
    *LIMITS,
    *BRIDGE,
    *RUNNERS,
    *CELERY,
    *STEPS,
    *PARTS,
    *LOOPS,
    *SEQUENCES,
    *SEQUENCE_STATEMENT,
    *PERMITS,
    *RECOVERY,
]


class Result(NamedTuple):
    """What came of a mutant: "killed" or what is wrong, and the test that failed."""

    verdict: str
    killer: str | None = None


def run(mutant: Mutant, server: str, killer: str | None = None) -> Result:
    """Try a mutant, with its last `killer` first. `server`: the URL of a database that need not exist."""
    with tempfile.TemporaryDirectory(prefix="backwave-mutant-") as folder:
        for name in COPIED:
            source = ROOT / name
            copy = shutil.copytree if source.is_dir() else shutil.copy
            copy(source, Path(folder) / name)
        path = Path(folder) / "django_backwave" / mutant.file
        text = path.read_text()
        if text.count(mutant.old) != 1:
            return Result(f"its text stands {text.count(mutant.old)} times in {mutant.file}, not once")
        path.write_text(text.replace(mutant.old, mutant.new))
        if killer and (result := _pytest(mutant, [killer], folder, server)).verdict == KILLED:
            return result
        return _pytest(mutant, [f"tests/store/{name}.py" for name in mutant.tests], folder, server)


def control(database: str, killers: Iterable[str], server: str) -> bool:
    """Say whether the killers pass without any mutant: a test that always fails proves nothing."""
    nothing = Mutant("nothing", "", "", "", database)
    return _pytest(nothing, sorted(set(killers)), str(ROOT), server).verdict == SURVIVED


def _pytest(mutant: Mutant, tests: list[str], folder: str, server: str) -> Result:
    command = [sys.executable, "-m", "pytest", "-q", "-x", "--tb=no", "-p", "no:cacheprovider", *tests]
    command.append("--no-migrations")  # they would take a third of a mutant's time
    command += ["--repeats=all", "-m", ""]
    databases = {"BACKWAVE_TEST_DATABASE": mutant.database, "BACKWAVE_TEST_POSTGRES_URL": server}
    environment = {**os.environ, **databases, "PYTHONPATH": folder}
    environment.pop("BACKWAVE_TEST_FOLDER", None)
    timeout = HANG if mutant.hangs else PATIENCE
    try:
        done = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, timeout=timeout
        )
    except subprocess.TimeoutExpired:
        return judge(mutant, None, "")
    return judge(mutant, done.returncode, done.stdout)


def judge(mutant: Mutant, code: int | None, printed: str) -> Result:
    """Return what pytest's end says of a mutant; `code` is None after a timeout.

    A timeout may be the machine's fault, and so may a crash or an error in a fixture.
    """
    if code is None:
        return Result(KILLED if mutant.hangs else "TIMED OUT: let a test fail, or mark it with hangs=True")
    if failed := re.search(r"^FAILED (tests/[^ \[\n]+)", printed, re.MULTILINE):
        return Result(KILLED, failed[1])
    return Result(f"NO TEST FAILED, and pytest ended with {code}" if code else SURVIVED)


def main() -> int:
    """Run all mutants, or those whose name has one of the words given."""
    words = sys.argv[1:]
    chosen = [one for one in MUTANTS if not words or any(word in one.name for word in words)]
    if not chosen:
        print("No mutant has such a name.", file=sys.stderr)
        return 2
    chosen.sort(key=lambda mutant: not mutant.hangs)  # these wait while the others work
    known = json.loads(KILLERS.read_text())
    with PostgresServer() as server, ThreadPoolExecutor((os.cpu_count() or 1) + 2) as pool:
        urls = [server.url(f"mutant_{number}") for number in range(len(chosen))]
        results = list(pool.map(run, chosen, urls, [known.get(mutant.name) for mutant in chosen]))
        killers = {
            database: [
                result.killer
                for mutant, result in zip(chosen, results, strict=True)
                if result.killer and mutant.database == database
            ]
            for database in (SQLITE, POSTGRES)
        }
        controls = {
            database: pool.submit(control, database, tests, server.url("control"))
            for database, tests in killers.items()
            if tests
        }
    broken = [database for database, passed in controls.items() if not passed.result()]
    for mutant, result in zip(chosen, results, strict=True):
        print(f"{mutant.name:65} {mutant.database:9} {result.verdict}")
    found = {
        mutant.name: result.killer for mutant, result in zip(chosen, results, strict=True) if result.killer
    }
    _remember(known, found)
    alive = sum(result.verdict != KILLED for result in results)
    print(f"{len(chosen) - alive} of {len(chosen)} mutants killed")
    for database in broken:
        print(f"On {database}, some of the tests in {KILLERS.name} fail without a mutant too.")
    return 1 if alive or broken else 0


def _remember(known: dict[str, str], found: dict[str, str]) -> None:
    killers = {one.name: killer for one in MUTANTS if (killer := (known | found).get(one.name))}
    if list(killers.items()) != list(known.items()):
        KILLERS.write_text(json.dumps(killers, indent=1) + "\n")
        print(f"{KILLERS.relative_to(ROOT)} has changed: commit it.")


if __name__ == "__main__":
    sys.exit(main())
