"""The checker: what must not be, whatever was killed and when. Pure: evidence in, complaints out."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from uuid import UUID

from django_backwave.core.actions import CancelResult, RequeueResult
from django_backwave.core.outcome import CANCEL_CAUSE, EXPIRED_CAUSE
from tests.stress.chaos.evidence import (
    ActionRow,
    AttemptRow,
    Evidence,
    HandlerStart,
    JobRow,
    SentEvent,
    by_job,
)

#: Jobs whose success is one transaction with a line in the ledger.
ATOMIC = {"ledger", "ledger-block", "sale"}

#: Jobs that give up by themselves, whatever is left of their tries.
HOPELESS = {"hopeless"}

#: The job with steps, its steps, and the seconds of its sleep.
FLOW, STEPS, PAUSE = "flow", ("work", "book", "pause", "go"), 1.0

TERMINAL = {"succeeded", "cancelled", "dead-lettered", "quarantined"}
FAILURES = {"failed", "timed_out", "abandoned"}

#: The most megabytes that a process of a worker may use. These handlers keep nothing.
MAX_MEMORY_MB = 250


def find_violations(evidence: Evidence) -> list[str]:
    """Return a sentence for each thing that must not be; none is what everybody hopes for."""
    return [
        *check_enqueues(evidence),
        *check_histories(evidence),
        *check_effects(evidence),
        *check_ledger(evidence),
        *check_steps(evidence),
        *check_step_functions(evidence),
        *check_events(evidence),
        *check_cancellations(evidence),
        *check_workers(evidence),
    ]


def check_enqueues(evidence: Evidence) -> Iterator[str]:
    """G1: a job exists if and only if the transaction of its enqueue has committed."""
    rows = Counter(job.id for job in evidence.jobs)
    told: set[UUID] = set()
    for transaction in evidence.transactions:
        ids = [job.id for job in transaction.jobs]
        told |= set(ids)
        there = [job_id for job_id in ids if rows[job_id]]
        what = f"{transaction.client} transaction {transaction.number}"
        if transaction.outcome == "committed" and len(there) < len(ids):
            lost = sorted(set(ids) - set(there))
            yield f"{what} was committed, and its job {lost[0]} is missing ({len(lost)} of {len(ids)})"
        elif transaction.outcome == "rolled back" and there:
            yield f"{what} was rolled back, and its job {there[0]} exists"
        elif transaction.outcome == "unknown" and 0 < len(there) < len(ids):
            yield f"{what} is half there: {len(there)} of {len(ids)} jobs exist"
    for job_id in rows:
        if job_id not in told:
            yield f"job {job_id} exists, and no client tells of it"


def check_histories(evidence: Evidence) -> Iterator[str]:
    """G2, G5, G6: every job has ended, and its history explains how."""
    attempts, actions = by_job(evidence.attempts), by_job(evidence.actions)
    known = {job.id for job in evidence.jobs}
    for job in evidence.jobs:
        requeued = any(action.verb == "requeue" for action in actions.get(job.id, ()))
        yield from _check_job_finished(job)
        yield from _check_attempt_history(job, attempts.get(job.id, []), requeued=requeued)
    for job_id in attempts:
        if job_id not in known:
            yield f"job {job_id} does not exist, and has attempts"


def _check_job_finished(job: JobRow) -> Iterator[str]:
    if job.state not in TERMINAL:
        yield f"job {job.id} ({job.kind}) is {job.state}: it has not ended"
    if job.leased or job.worker:
        yield f"job {job.id} ({job.kind}) is {job.state}, and still leased to {job.worker or 'nobody'}"
    if job.state == "quarantined":
        yield f"job {job.id} ({job.kind}) is quarantined, and every worker knows its name: {job.cause}"


def _check_attempt_history(job: JobRow, attempts: list[AttemptRow], *, requeued: bool) -> Iterator[str]:
    what = f"job {job.id} ({job.kind})"
    numbers = Counter(attempt.number for attempt in attempts)
    for number, count in numbers.items():
        if count > 1:
            yield f"{what} has {count} rows for attempt {number}"
        if number > job.attempt:
            yield f"{what} has had {job.attempt} attempts, and a row for attempt {number}"
    succeeded = [attempt.number for attempt in attempts if attempt.outcome == "succeeded"]
    if job.state == "succeeded" and succeeded != [job.attempt]:
        yield f"{what} has succeeded in attempt {job.attempt}, and the history has successes {succeeded}"
    if job.state != "succeeded" and succeeded:
        yield f"{what} is {job.state}, and attempt {succeeded[0]} has succeeded"
    failures = sum(attempt.outcome in FAILURES for attempt in attempts)
    was_reset = job.kind == FLOW and job.failures < failures  # a new step gives it all its tries again
    if not requeued and not was_reset and failures != job.failures:
        yield f"{what} counts {job.failures} failures, and the history has {failures}"
    if job.state == "dead-lettered" and not _is_dead_letter_justified(job, attempts):
        yield f"{what} is dead-lettered after {job.failures} of {job.max_attempts} failures: {job.cause}"


def _is_dead_letter_justified(job: JobRow, attempts: list[AttemptRow]) -> bool:
    gave_up = job.kind in HOPELESS and any(attempt.outcome == "failed" for attempt in attempts)
    return gave_up or job.failures >= job.max_attempts


def check_effects(evidence: Evidence) -> Iterator[str]:
    """At least once: what has succeeded has begun, in that attempt and by that worker."""
    begun: defaultdict[tuple[UUID, int], list[HandlerStart]] = defaultdict(list)
    for effect in evidence.effects:
        begun[effect.job, effect.attempt].append(effect)
    yield from _check_started_attempts(evidence, begun)
    for attempt in evidence.attempts:
        lines = begun.get((attempt.job, attempt.number), [])
        what = f"attempt {attempt.number} of job {attempt.job}"
        if attempt.outcome == "succeeded" and not lines:
            yield f"{what} has succeeded, and its handler has never begun"
        for line in lines:
            if f":{line.pid}:" not in attempt.worker:
                yield f"{what} is {attempt.worker}'s, and ran in process {line.pid}"


def _check_started_attempts(
    evidence: Evidence, begun: dict[tuple[UUID, int], list[HandlerStart]]
) -> Iterator[str]:
    jobs = {job.id: job for job in evidence.jobs}
    for (job_id, attempt), lines in begun.items():
        if len(lines) > 1:
            yield f"attempt {attempt} of job {job_id} has begun {len(lines)} times"
        if job_id not in jobs:
            yield f"job {job_id} does not exist, and its handler has run"
        elif attempt > jobs[job_id].attempt:
            yield f"job {job_id} has had {jobs[job_id].attempt} attempts, and attempt {attempt} has run"


def check_ledger(evidence: Evidence) -> Iterator[str]:
    """G7: the lines in the ledger are the successes of atomic jobs and steps (G19), each once."""
    lines = Counter(evidence.ledger)
    expected = {(job.id, job.attempt) for job in evidence.jobs if _is_committed_atomic_job(job)}
    booked = {(mark.job, mark.attempt) for mark in evidence.marks if mark.step == "book"}
    for (job_id, attempt), count in lines.items():
        if count > 1:
            yield f"the ledger has {count} lines of attempt {attempt} of job {job_id}"
        if (job_id, attempt) not in expected | booked:
            yield f"the ledger has a line of attempt {attempt} of job {job_id}, which has not succeeded"
    for job_id, attempt in sorted(expected - lines.keys()):
        yield f"attempt {attempt} of atomic job {job_id} has succeeded, and the ledger has no line of it"
    for job_id, attempt in sorted(booked - lines.keys()):
        yield f"attempt {attempt} of job {job_id} has done its atomic step, and the ledger has no line of it"


def _is_committed_atomic_job(job: JobRow) -> bool:
    return job.kind in ATOMIC and job.state == "succeeded"


def check_steps(evidence: Evidence) -> Iterator[str]:
    """G19: no step is left out, none is recorded after its job was taken over, and no sleep ends early."""
    marks, begun = {(mark.job, mark.step): mark for mark in evidence.marks}, by_job(evidence.effects)
    for job in evidence.jobs:
        for step in STEPS if (job.kind, job.state) == (FLOW, "succeeded") else ():
            if (job.id, step) not in marks:
                yield f"job {job.id} has succeeded, and its step {step} is not done"
    for mark in evidence.marks:
        what = f"step {mark.step} of job {mark.job}"
        for effect in begun.get(mark.job, ()):
            if effect.attempt > mark.attempt and effect.at < mark.at:
                yield f"{what} was recorded by attempt {mark.attempt}, after attempt {effect.attempt} began"
        before = marks.get((mark.job, "book"))
        if mark.step == "pause" and before and mark.at - before.at < PAUSE:
            yield f"{what} has ended after {mark.at - before.at:.3f} of {PAUSE:g} seconds"


def check_step_functions(evidence: Evidence) -> Iterator[str]:
    """G19: a finished step has run, never runs again, and gives each attempt the same result."""
    marks = {(mark.job, mark.step): mark for mark in evidence.marks}
    ran = {(note.job, note.step, note.attempt) for note in evidence.notes if note.verb == "ran"}
    for note in evidence.notes:
        mark, what = marks.get((note.job, note.step)), f"step {note.step} of job {note.job}"
        if note.verb == "ran" and mark and note.attempt > mark.attempt:
            yield f"{what} was done in attempt {mark.attempt}, and ran again in attempt {note.attempt}"
        if note.verb == "got" and (mark is None or mark.result != note.value):
            yield f"{what} gave attempt {note.attempt} the result {note.value!r}, which its mark doesn't have"
    for mark in evidence.marks:
        if mark.step in ("work", "book") and (mark.job, mark.step, mark.attempt) not in ran:
            yield f"step {mark.step} of job {mark.job} is done, and has not run in attempt {mark.attempt}"


def check_events(evidence: Evidence) -> Iterator[str]:
    """G19: an event exists if and only if its sender has committed, and is received once, oldest first."""
    received = [
        SentEvent(job=mark.job, value=str(mark.result)) for mark in evidence.marks if mark.step == "go"
    ]
    found = Counter([*received, *evidence.events])
    passed_over: dict[tuple[str, UUID], str] = {}  # of one client, the events are in the order of their ids
    for transaction in evidence.transactions:
        for event in transaction.events:
            count, what = found.pop(event, 0), f"event {event.value} for job {event.job}"
            if count not in {"committed": (1,), "rolled back": (0,), "unknown": (0, 1)}[transaction.outcome]:
                yield f"{what} was {transaction.outcome}, and is received or kept {count} times"
            if event in received and (older := passed_over.get((transaction.client, event.job))):
                yield f"{what} was received before the older {older}"
            if event not in received and transaction.outcome == "committed":
                passed_over[transaction.client, event.job] = event.value
    for event in found:
        yield f"event {event.value} for job {event.job} is received or kept, and no client tells of it"


def check_cancellations(evidence: Evidence) -> Iterator[str]:
    """G8: what is cancelled was asked to be, or late; and what was asked to be has at most succeeded."""
    actions, attempts = by_job(evidence.actions), by_job(evidence.attempts)
    may_expire = {job.id for each in evidence.transactions for job in each.jobs if job.expires}
    for job in evidence.jobs:
        last = _last_effective_action(actions.get(job.id, []))
        asked = last is not None and last.verb == "cancel"
        what = f"job {job.id} ({job.kind})"
        late = job.cause == EXPIRED_CAUSE and job.id in may_expire
        if job.state == "cancelled" and not late and not (asked and job.cause == CANCEL_CAUSE):
            yield f"{what} is cancelled, and nobody has asked for that: {job.cause!r}"
        if last is None or last.verb != "cancel":
            continue
        if job.state not in {"cancelled", "succeeded"}:
            yield f"{what} is {job.state}, after a cancel ({last.result})"
        if last.result == CancelResult.CANCELLED.value:
            yield from _check_stayed_cancelled(job, last, attempts.get(job.id, []))


def _last_effective_action(actions: list[ActionRow]) -> ActionRow | None:
    effective = {
        CancelResult.CANCELLED.value,
        CancelResult.ASKED_TO_STOP.value,
        RequeueResult.REQUEUED.value,
    }
    return next((action for action in reversed(actions) if action.result in effective), None)


def _check_stayed_cancelled(job: JobRow, cancel: ActionRow, attempts: list[AttemptRow]) -> Iterator[str]:
    if job.state != "cancelled":
        yield f"job {job.id} ({job.kind}) was cancelled at once, and is {job.state}"
    for attempt in attempts:
        if attempt.started_at is not None and attempt.started_at > cancel.at:
            yield f"job {job.id} ({job.kind}) was cancelled, and attempt {attempt.number} began later"


def check_workers(evidence: Evidence) -> Iterator[str]:
    """No worker is stuck at the end, and none has grown."""
    yield from evidence.ends
    for pid, megabytes in evidence.peaks.items():
        if megabytes > MAX_MEMORY_MB:
            yield f"process {pid} of a worker has used {megabytes:.0f} MB, more than {MAX_MEMORY_MB}"
