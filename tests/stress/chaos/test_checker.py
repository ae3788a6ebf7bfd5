"""The checker itself: made-up evidence with each kind of violation, of which it must complain."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest

from django_backwave.core.outcome import CANCEL_CAUSE, EXPIRED_CAUSE
from tests.stress.chaos import journals
from tests.stress.chaos.checker import MAX_MEMORY_MB, find_violations
from tests.stress.chaos.evidence import (
    ActionRow,
    AttemptRow,
    EnqueuedJob,
    Evidence,
    HandlerStart,
    JobRow,
    MarkRow,
    SentEvent,
    StepNote,
    Transaction,
    transactions,
)
from tests.stress.chaos.run_statistics import format_statistics, recovery_times

AT = datetime(2026, 3, 1, 12, 0, tzinfo=UTC)
QUICK, LEDGER, GONE, DEAD, LATE, CALLED_OFF = (UUID(int=number) for number in range(1, 7))
STRANGER = UUID(int=99)
ANN, BEN = "host:10:a", "host:20:b"


def clean_evidence() -> Evidence:
    """Return the evidence of a run in which a worker was killed, and nothing went wrong."""
    return Evidence(
        transactions=[
            Transaction(
                client="c",
                number=1,
                outcome="committed",
                jobs=(
                    EnqueuedJob(id=QUICK, kind="quick"),
                    EnqueuedJob(id=LEDGER, kind="ledger"),
                    EnqueuedJob(id=DEAD, kind="hopeless"),
                ),
            ),
            Transaction(
                client="c", number=2, outcome="rolled back", jobs=(EnqueuedJob(id=GONE, kind="quick"),)
            ),
            Transaction(
                client="c",
                number=3,
                outcome="unknown",
                jobs=(
                    EnqueuedJob(id=LATE, kind="quick", expires=True),
                    EnqueuedJob(id=CALLED_OFF, kind="slow"),
                ),
            ),
        ],
        effects=[
            HandlerStart(job=QUICK, attempt=1, pid=10, at=100.0),
            HandlerStart(job=QUICK, attempt=2, pid=20, at=103.0),
            HandlerStart(job=LEDGER, attempt=1, pid=20, at=103.5),
            HandlerStart(job=DEAD, attempt=1, pid=20, at=104.0),
        ],
        jobs=[
            make_job_row(QUICK, "quick", "succeeded", attempt=2, failures=1),
            make_job_row(LEDGER, "ledger", "succeeded"),
            make_job_row(DEAD, "hopeless", "dead-lettered", failures=1, cause="there is no hope"),
            make_job_row(LATE, "quick", "cancelled", attempt=0, cause=EXPIRED_CAUSE),
            make_job_row(CALLED_OFF, "slow", "cancelled", attempt=0, cause=CANCEL_CAUSE),
        ],
        attempts=[
            AttemptRow(job=QUICK, number=1, worker=ANN, outcome="abandoned"),
            AttemptRow(job=QUICK, number=2, worker=BEN, outcome="succeeded"),
            AttemptRow(job=LEDGER, number=1, worker=BEN, outcome="succeeded"),
            AttemptRow(job=DEAD, number=1, worker=BEN, outcome="failed"),
        ],
        actions=[ActionRow(job=CALLED_OFF, verb="cancel", result="cancelled", at=AT)],
        ledger=[(LEDGER, 1)],
        peaks={10: 60.0, 20: 70.0},
    )


def make_job_row(job_id: UUID, kind: str, state: str, **columns) -> JobRow:
    values = {"attempt": 1, "failures": 0, "max_attempts": 25}
    return JobRow(id=job_id, kind=kind, state=state, **values | columns)


def change_last_row(rows: list, key: UUID, **columns) -> None:
    """Change the last row of a job in place."""
    names = ("id", "job")
    [*_, place] = [n for n, row in enumerate(rows) if key in (getattr(row, name, None) for name in names)]
    rows[place] = replace(rows[place], **columns)


def remove_job_rows(rows: list, key: UUID) -> None:
    rows[:] = [row for row in rows if key not in (getattr(row, "id", None), getattr(row, "job", None))]


def remove_job_from_evidence(evidence: Evidence, key: UUID) -> None:
    """Take a job out of all tables, as if it had never been."""
    for rows in (evidence.jobs, evidence.attempts, evidence.effects, evidence.actions):
        remove_job_rows(rows, key)
    evidence.ledger[:] = [line for line in evidence.ledger if line[0] != key]


def test_checker_accepts_a_valid_run() -> None:
    assert find_violations(clean_evidence()) == []


VIOLATIONS = {
    "accepted, and missing": (
        lambda e: remove_job_from_evidence(e, QUICK),
        f"transaction 1 was committed, and its job {QUICK} is missing (1 of 3)",
    ),
    "rolled back, and there": (
        lambda e: e.jobs.append(make_job_row(GONE, "quick", "cancelled", attempt=0, cause=EXPIRED_CAUSE)),
        f"transaction 2 was rolled back, and its job {GONE} exists",
    ),
    "half a transaction": (
        lambda e: remove_job_from_evidence(e, LATE),
        "transaction 3 is half there: 1 of 2 jobs exist",
    ),
    "nobody's job": (
        lambda e: e.jobs.append(make_job_row(STRANGER, "quick", "cancelled", attempt=0)),
        f"job {STRANGER} exists, and no client tells of it",
    ),
    "never ended": (
        lambda e: change_last_row(e.jobs, QUICK, state="ready"),
        "is ready: it has not ended",
    ),
    "a lease is left": (
        lambda e: change_last_row(e.jobs, QUICK, state="running", leased=True, worker=ANN),
        f"is running, and still leased to {ANN}",
    ),
    "quarantined": (
        lambda e: change_last_row(e.jobs, DEAD, state="quarantined"),
        "is quarantined, and every worker knows its name",
    ),
    "two rows for one attempt": (
        lambda e: e.attempts.append(e.attempts[1]),
        f"job {QUICK} (quick) has 2 rows for attempt 2",
    ),
    "a row for an attempt that never was": (
        lambda e: change_last_row(e.jobs, QUICK, attempt=1),
        "has had 1 attempts, and a row for attempt 2",
    ),
    "an attempt number that fell": (
        lambda e: change_last_row(e.jobs, QUICK, attempt=1),
        "has had 1 attempts, and attempt 2 has run",
    ),
    "a success without a row": (
        lambda e: change_last_row(e.attempts, QUICK, outcome="released"),
        "has succeeded in attempt 2, and the history has successes []",
    ),
    "two successes": (
        lambda e: e.attempts.__setitem__(0, replace(e.attempts[0], outcome="succeeded")),
        "the history has successes [1, 2]",
    ),
    "a success that was overwritten": (
        lambda e: change_last_row(e.attempts, DEAD, outcome="succeeded"),
        "is dead-lettered, and attempt 1 has succeeded",
    ),
    "failures that do not add up": (
        lambda e: change_last_row(e.jobs, QUICK, failures=2),
        "counts 2 failures, and the history has 1",
    ),
    "dead too early": (
        lambda e: change_last_row(e.jobs, QUICK, state="dead-lettered", cause="?"),
        "is dead-lettered after 1 of 25 failures: ?",
    ),
    "attempts of no job": (
        lambda e: e.attempts.append(AttemptRow(job=STRANGER, number=1, worker=ANN, outcome="failed")),
        f"job {STRANGER} does not exist, and has attempts",
    ),
    "a success that never began": (
        lambda e: remove_job_rows(e.effects, LEDGER),
        f"attempt 1 of job {LEDGER} has succeeded, and its handler has never begun",
    ),
    "an attempt that ran twice": (
        lambda e: e.effects.append(replace(e.effects[1], at=105.0)),
        f"attempt 2 of job {QUICK} has begun 2 times",
    ),
    "two workers with one attempt": (
        lambda e: change_last_row(e.effects, QUICK, pid=10),
        f"attempt 2 of job {QUICK} is {BEN}'s, and ran in process 10",
    ),
    "an effect of no job": (
        lambda e: e.effects.append(HandlerStart(job=STRANGER, attempt=1, pid=10, at=1.0)),
        f"job {STRANGER} does not exist, and its handler has run",
    ),
    "an atomic effect twice": (
        lambda e: e.ledger.append((LEDGER, 1)),
        f"the ledger has 2 lines of attempt 1 of job {LEDGER}",
    ),
    "an atomic effect of a stale attempt": (
        lambda e: (
            e.ledger.append((LEDGER, 1)),
            change_last_row(e.jobs, LEDGER, attempt=2),
            change_last_row(e.attempts, LEDGER, number=2),
            change_last_row(e.effects, LEDGER, attempt=2),
            e.ledger.append((LEDGER, 2)),
        ),
        f"the ledger has a line of attempt 1 of job {LEDGER}, which has not succeeded",
    ),
    "no atomic effect": (
        lambda e: e.ledger.clear(),
        f"attempt 1 of atomic job {LEDGER} has succeeded, and the ledger has no line of it",
    ),
    "cancelled by nobody": (
        lambda e: e.actions.clear(),
        f"job {CALLED_OFF} (slow) is cancelled, and nobody has asked for that",
    ),
    "expired without a date": (
        lambda e: change_last_row(e.jobs, CALLED_OFF, cause=EXPIRED_CAUSE),
        f"job {CALLED_OFF} (slow) is cancelled, and nobody has asked for that: 'expired'",
    ),
    "cancelled at once, and alive": (
        lambda e: change_last_row(e.jobs, CALLED_OFF, state="succeeded"),
        f"job {CALLED_OFF} (slow) was cancelled at once, and is succeeded",
    ),
    "asked to stop, and dead": (
        lambda e: e.actions.append(ActionRow(job=DEAD, verb="cancel", result="asked to stop", at=AT)),
        f"job {DEAD} (hopeless) is dead-lettered, after a cancel (asked to stop)",
    ),
    "cancelled, and begun later": (
        lambda e: e.attempts.append(
            AttemptRow(
                job=CALLED_OFF,
                number=1,
                worker=ANN,
                outcome="cancelled",
                started_at=AT + timedelta(seconds=1),
            )
        ),
        f"job {CALLED_OFF} (slow) was cancelled, and attempt 1 began later",
    ),
    "a worker that is stuck": (lambda e: e.ends.append("worker 1 is stuck"), "worker 1 is stuck"),
    "a worker that grows": (
        lambda e: e.peaks.update({10: MAX_MEMORY_MB + 1}),
        f"process 10 of a worker has used {MAX_MEMORY_MB + 1} MB, more than {MAX_MEMORY_MB}",
    ),
}


@pytest.mark.parametrize(("violate", "complaint"), VIOLATIONS.values(), ids=VIOLATIONS)
def test_each_violation_is_found(violate, complaint) -> None:
    evidence = clean_evidence()
    violate(evidence)
    assert [each for each in find_violations(evidence) if complaint in each], find_violations(evidence)


FLOW = UUID(int=7)
OLDER, NEWER, REGRETTED, DOUBTED = (SentEvent(job=FLOW, value=value) for value in "abcd")


def evidence_with_steps() -> Evidence:
    """Return the evidence of a job with steps whose first worker was killed in the plain step."""
    outcomes = {OLDER: "committed", NEWER: "committed", REGRETTED: "rolled back", DOUBTED: "unknown"}
    return Evidence(
        transactions=[
            Transaction(client="c", number=1, outcome="committed", jobs=(EnqueuedJob(id=FLOW, kind="flow"),)),
            *(
                Transaction(client="c", number=number, outcome=outcome, jobs=(), events=(event,))
                for number, (event, outcome) in enumerate(outcomes.items(), 2)
            ),
        ],
        effects=[HandlerStart(job=FLOW, attempt=number, pid=10, at=10.0 * number) for number in (1, 2, 3)],
        jobs=[make_job_row(FLOW, "flow", "succeeded", attempt=3)],
        attempts=[
            AttemptRow(job=FLOW, number=number, worker=ANN, outcome=outcome)
            for number, outcome in enumerate(("abandoned", "snoozed", "succeeded"), 1)
        ],
        ledger=[(FLOW, 2)],
        notes=[
            StepNote(job=FLOW, attempt=1, step="work", verb="ran"),
            StepNote(job=FLOW, attempt=2, step="work", verb="ran"),
            StepNote(job=FLOW, attempt=2, step="book", verb="ran"),
            StepNote(job=FLOW, attempt=3, step="work", verb="got", value=2),
        ],
        marks=[
            MarkRow(job=FLOW, step="work", attempt=2, at=21.0, result=2),
            MarkRow(job=FLOW, step="book", attempt=2, at=29.5, result=2),
            MarkRow(job=FLOW, step="pause", attempt=3, at=31.0),
            MarkRow(job=FLOW, step="go", attempt=3, at=32.0, result=OLDER.value),
        ],
        events=[NEWER],
    )


def change_mark(evidence: Evidence, step: str, **columns) -> None:
    evidence.marks[:] = [replace(mark, **columns) if mark.step == step else mark for mark in evidence.marks]


def test_checker_accepts_a_valid_job_with_steps() -> None:
    evidence = evidence_with_steps()
    assert find_violations(evidence) == []

    evidence.events.append(DOUBTED)
    assert find_violations(evidence) == []


STEP_VIOLATIONS = {
    "a step left out": (lambda e: e.marks.pop(2), "has succeeded, and its step pause is not done"),
    "a mark past the fence": (
        lambda e: change_mark(e, "work", at=30.5),
        "was recorded by attempt 2, after attempt 3 began",
    ),
    "a short sleep": (lambda e: change_mark(e, "pause", at=30.25), "has ended after 0.750 of 1 seconds"),
    "a finished step again": (
        lambda e: e.notes.append(replace(e.notes[0], attempt=3)),
        "was done in attempt 2, and ran again in attempt 3",
    ),
    "a result that changed": (
        lambda e: change_mark(e, "work", result=1),
        "gave attempt 3 the result 2, which",
    ),
    "a result without a mark": (lambda e: e.marks.pop(0), "gave attempt 3 the result 2, which"),
    "a step that never ran": (lambda e: e.notes.pop(2), "is done, and has not run in attempt 2"),
    "a write twice": (lambda e: e.ledger.append((FLOW, 2)), "the ledger has 2 lines of attempt 2"),
    "a write without its mark": (lambda e: e.ledger.append((FLOW, 1)), "the ledger has a line of attempt 1"),
    "a mark without its write": (lambda e: e.ledger.clear(), "its atomic step, and the ledger has no line"),
    "too many failures": (
        lambda e: change_last_row(e.jobs, FLOW, failures=2),
        "2 failures, and the history has 1",
    ),
    "a lost event": (lambda e: e.events.clear(), "was committed, and is received or kept 0 times"),
    "received, and kept": (
        lambda e: e.events.append(OLDER),
        "was committed, and is received or kept 2 times",
    ),
    "rolled back, and there": (lambda e: e.events.append(REGRETTED), "was rolled back, and is received or"),
    "the newer event first": (
        lambda e: (
            change_mark(e, "go", result=NEWER.value),
            change_last_row(e.events, FLOW, value=OLDER.value),
        ),
        "was received before the older a",
    ),
    "nobody's event": (
        lambda e: e.events.append(SentEvent(job=FLOW, value="x")),
        "and no client tells of it",
    ),
    "asleep for ever": (lambda e: change_last_row(e.jobs, FLOW, state="ready"), "is ready: it has not ended"),
}


@pytest.mark.parametrize(("violate", "complaint"), STEP_VIOLATIONS.values(), ids=STEP_VIOLATIONS)
def test_each_violation_of_steps_is_found(violate, complaint) -> None:
    evidence = evidence_with_steps()
    violate(evidence)
    assert [each for each in find_violations(evidence) if complaint in each], find_violations(evidence)


def test_checker_accepts_a_cancelled_job_that_succeeds_after_a_requeue() -> None:
    evidence = clean_evidence()
    evidence.actions.append(ActionRow(job=CALLED_OFF, verb="requeue", result="requeued", at=AT))
    change_last_row(evidence.jobs, CALLED_OFF, state="succeeded", attempt=1)
    evidence.attempts.append(AttemptRow(job=CALLED_OFF, number=1, worker=ANN, outcome="succeeded"))
    evidence.effects.append(HandlerStart(job=CALLED_OFF, attempt=1, pid=10, at=110.0))

    assert find_violations(evidence) == []


def test_unfinished_transaction_counts_as_unknown_unless_it_was_to_roll_back(tmp_path) -> None:
    file = tmp_path / "client-1.jsonl"
    one = [{"id": str(QUICK), "kind": "quick", "expires": False}]
    journals.append(file, begin=1, commit=True, jobs=one)
    journals.append(file, end=1, outcome="committed")
    journals.append(file, end=2, outcome="rolled back")  # it had no connection, and so no jobs
    journals.append(file, begin=3, commit=False, jobs=one)
    journals.append(file, end=3, outcome="rolled back")
    journals.append(file, begin=4, commit=False, jobs=one)
    with file.open("a") as torn:
        torn.write('{"end":4,"outc')

    found = {each.number: each.outcome for each in transactions(file)}
    assert found == {1: "committed", 3: "rolled back", 4: "rolled back"}

    journals.append(other := tmp_path / "client-2.jsonl", begin=1, commit=True, jobs=one)
    [killed] = transactions(other)
    assert (killed.client, killed.outcome, killed.jobs) == (
        "client-2",
        "unknown",
        (EnqueuedJob(id=QUICK, kind="quick"),),
    )


def test_summary_counts_transactions_faults_attempts_and_recovery_time() -> None:
    evidence = clean_evidence()
    assert recovery_times(evidence, {10: 100.5}) == {QUICK: 2.5}

    told = str(
        format_statistics(evidence, faults=["kill a child", "kill a child"], kills={10: 100.5}, stale=3)
    )

    assert "committed 1, rolled back 1, unknown 1" in told
    assert "kill a child 2" in told
    assert "handlers begun             4" in told
    assert "whose attempt was lost   1" in told
    assert "stale reports refused      3" in told
    assert "longest recovery           2.5 s" in told
