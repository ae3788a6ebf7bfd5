"""Finds out whether an earlier write of an outcome has committed, after its reply was lost."""

from collections.abc import Sequence

from django_backwave.core.outcome import (
    CUT_OFF_MESSAGE,
    DATA_REFUSED,
    RECOVERED_SUCCESS_MESSAGE,
    InDoubt,
    Succeeded,
)
from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.states import AttemptOutcome, JobState
from django_backwave.core.work import AttemptKey
from django_backwave.models import Attempt, Job
from django_backwave.store.common.settlements import Settlement
from django_backwave.store.database.locking import skip_locked, write_transaction
from django_backwave.store.reads.lookups import JobEnding, find_endings_without_history


def find_earlier_verdicts(
    settlements: Sequence[Settlement], *, worker: str, using: str
) -> dict[AttemptKey, SettleVerdict]:
    """Derive a verdict for each settlement from what earlier writes have left in the database.

    An attempt that has left nothing is STALE. It is LOCKED if another transaction has locked its job, because
    that may be the earlier write, still committing. So the jobs are locked before anything else is read.
    """
    with write_transaction(using):
        jobs = Job.objects.using(using).filter(pk__in=[each.job_id for each in settlements]).order_by("pk")
        locked_here = set(skip_locked(jobs, using=using).values_list("pk", flat=True))
        locked_by_others = set(jobs.values_list("pk", flat=True)) - locked_here
        verdicts = _verdicts_from_history(settlements, worker, using)
        verdicts |= _verdicts_from_jobs([each for each in settlements if each.key not in verdicts], using)
    return {
        each.key: verdicts.get(
            each.key, SettleVerdict.LOCKED if each.job_id in locked_by_others else SettleVerdict.STALE
        )
        for each in settlements
    }


def _verdicts_from_history(
    settlements: Sequence[Settlement], worker: str, using: str
) -> dict[AttemptKey, SettleVerdict]:
    rows = (
        Attempt.objects.using(using)
        .filter(job_id__in=[each.job_id for each in settlements], worker=worker)
        .exclude(outcome=AttemptOutcome.ABANDONED.value)  # a sweep wrote that row, not this worker
        # A sweep also writes the releases that have this message.
        .exclude(outcome=AttemptOutcome.RELEASED.value, message=CUT_OFF_MESSAGE)
        .exclude(outcome=AttemptOutcome.SUCCEEDED.value, message=RECOVERED_SUCCESS_MESSAGE)
        .values_list("job_id", "number", "outcome", "message")
    )
    recorded = {AttemptKey(job_id, number): (outcome, message) for job_id, number, outcome, message in rows}
    return {
        each.key: _verdict_for_attempt_row(each, *recorded[each.key])
        for each in settlements
        if each.key in recorded
    }


def _verdict_for_attempt_row(settlement: Settlement, outcome: str, message: str) -> SettleVerdict:
    if outcome == AttemptOutcome.CANCELLED.value:
        return SettleVerdict.CANCELLED
    if outcome == AttemptOutcome.SUCCEEDED.value and not isinstance(settlement.report.outcome, Succeeded):
        return SettleVerdict.LANDED
    return SettleVerdict.REFUSED if message.startswith(DATA_REFUSED.error.message) else SettleVerdict.APPLIED


def _verdicts_from_jobs(settlements: Sequence[Settlement], using: str) -> dict[AttemptKey, SettleVerdict]:
    """Return verdicts for the outcomes that were written although the database refused their attempt rows."""
    endings = find_endings_without_history([each.key for each in settlements if each.recorded], using=using)
    verdicts = {}
    for each in settlements:
        ending, decision = endings.get(each.key), each.decision
        if ending == JobEnding(decision.state.value, decision.failures, decision.cause):
            verdicts[each.key] = SettleVerdict.APPLIED
        elif ending and ending.state == JobState.SUCCEEDED and isinstance(each.report.outcome, InDoubt):
            verdicts[each.key] = SettleVerdict.LANDED
    return verdicts
