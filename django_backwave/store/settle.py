"""Settle: write the outcomes of attempts, each through the fence, a batch in one transaction (G5).

The job's new state, its attempt row and its output commit together with the fenced UPDATE or not at all.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from operator import attrgetter

from django_backwave.core.outcome import REFUSED, InDoubt, Snoozed, Unroutable
from django_backwave.core.protocol import Report, Verdict
from django_backwave.core.states import GIVEN_UP, AttemptOutcome, JobState
from django_backwave.core.work import AttemptKey
from django_backwave.models import Attempt, Job
from django_backwave.store import fence
from django_backwave.store.claim import claim, sorted_result, with_windows
from django_backwave.store.claim_types import ClaimRequest, ClaimResult
from django_backwave.store.database import notify
from django_backwave.store.database.errors import refuses_data
from django_backwave.store.database.locking import by_primary_key, unlocked, writing
from django_backwave.store.engines import engine
from django_backwave.store.latches.unblock import unblock_children
from django_backwave.store.limits import gates
from django_backwave.store.reactions import react
from django_backwave.store.settlements import CompletionResult, Settlement, settlement_of


def settle(
    reports: Sequence[Report],
    *,
    worker: str,
    unroutable_grace: float,
    using: str,
    now: datetime | None = None,
) -> dict[AttemptKey, Verdict]:
    """Write the outcomes that the fence lets through, and return a verdict for each report.

    A job whose cancel was requested becomes CANCELLED, unless it succeeded (G8). An attempt's tags, and the
    progress that no heartbeat has written, go with its outcome. One row that the database
    refuses is recorded as a failed attempt with that cause; the others are not delayed by it.
    """
    _update_gates(reports, using, now)
    ordered = _ordered(reports)
    verdicts = _resolved(ordered, worker=worker, using=using)
    settlements = [
        settlement_of(report, unroutable_grace=unroutable_grace)
        for report in ordered
        if report.job.key not in verdicts
    ]
    if not settlements:
        return verdicts
    verdicts |= _write_or_split(settlements, worker=worker, using=using, now=now)
    _wake_others(settlements, verdicts, using=using)
    verdicts = _with_unmatched(verdicts, settlements, worker=worker, using=using, now=now)
    # A job that got its first child while it ran was passed over like a locked one.
    again = [
        each.report._replace(passed_over=True) for each in settlements if verdicts[each.key] is Verdict.LOCKED
    ]
    if again and not _may_be_followed(settlements):
        verdicts |= settle(again, worker=worker, unroutable_grace=unroutable_grace, using=using, now=now)
    return verdicts


def settle_and_claim(
    reports: Sequence[Report],
    request: ClaimRequest,
    *,
    worker: str,
    unroutable_grace: float,
    using: str,
    now: datetime | None = None,
) -> tuple[dict[AttemptKey, Verdict], ClaimResult]:
    """Do what ``settle`` and then ``claim`` do, in one statement where there is one.

    If it fails, both may have been applied, or neither, or the settle alone.
    """
    together = engine(using).settle_and_claim
    in_doubt = any(isinstance(report.outcome, InDoubt) for report in reports)
    settlements = [settlement_of(report, unroutable_grace=unroutable_grace) for report in _ordered(reports)]
    if together is not None and not in_doubt and not _may_be_followed(settlements):
        _update_gates(reports, using, now)
        looked = with_windows(request, using=using, now=now)
        try:
            verdicts, result = together(settlements, looked, worker=worker, using=using, now=now)
        except Exception as error:
            if not refuses_data(error):
                raise
        else:
            _wake_others(settlements, verdicts, using=using)
            verdicts = _with_unmatched(verdicts, settlements, worker=worker, using=using, now=now)
            return verdicts, sorted_result(looked, result)
    verdicts = settle(reports, worker=worker, unroutable_grace=unroutable_grace, using=using, now=now)
    return verdicts, claim(request, worker=worker, using=using, now=now)


def _update_gates(reports: Sequence[Report], using: str, now: datetime | None) -> None:
    """Carry out ``SlowDown`` before the outcome frees its place, or the next job would meet the same 429.

    A job that this worker can't route has used no start.
    """
    slowed = (
        (each.job.gate, each.outcome.seconds)
        for each in reports
        if each.job.gate and isinstance(each.outcome, Snoozed) and each.outcome.closes
    )
    gates.close(slowed, using=using, now=now)
    gates.give_back((each.job for each in reports if isinstance(each.outcome, Unroutable)), using=using)


def _may_be_followed(settlements: Sequence[Settlement]) -> bool:
    """Whether children or reactions may have to commit with these outcomes."""
    return any(
        each.report.job.latching or each.report.passed_over or each.decision.state in GIVEN_UP
        for each in settlements
    )


def _write(
    settlements: list[Settlement], *, worker: str, using: str, now: datetime | None
) -> dict[AttemptKey, Verdict]:
    """Write outcomes. Only a batch that something may follow pays for a transaction around that."""
    if not _may_be_followed(settlements):
        return engine(using).settle(settlements, worker=worker, using=using, now=now)
    with writing(using):
        verdicts = engine(using).settle(settlements, with_parents=True, worker=worker, using=using, now=now)
        written = [each for each in settlements if each.key in verdicts]
        unblock_children(
            [each.job_id for each in written if each.decision.state is not JobState.SUCCEEDED],
            succeeded=[each.job_id for each in written if each.decision.state is JobState.SUCCEEDED],
            using=using,
            now=now,
        )
        applied = (each for each in settlements if verdicts.get(each.key) is Verdict.APPLIED)
        react([each.job_id for each in applied if each.decision.state in GIVEN_UP], using=using, now=now)
    return verdicts


def _wake_others(
    settlements: Sequence[Settlement], verdicts: Mapping[AttemptKey, Verdict], *, using: str
) -> None:
    """Tell idle workers of what was handed back: this one is full, or ends."""
    notify.wake(
        {
            settlement.report.job.queue
            for settlement in settlements
            if settlement.decision.hands_back and verdicts.get(settlement.key) is Verdict.APPLIED
        },
        using=using,
    )


def _ordered(reports: Sequence[Report]) -> list[Report]:
    """Return reports in the order in which rows are locked."""
    return sorted(reports, key=attrgetter("job.key"))


def _resolved(reports: Sequence[Report], *, worker: str, using: str) -> dict[AttemptKey, Verdict]:
    """Ask the history about commits in doubt: those that landed are applied, open ones are locked.

    The others were rolled back, and are settled as the failures that they are.
    """
    doubtful = [report.job.key for report in reports if isinstance(report.outcome, InDoubt)]
    if not doubtful:
        return {}
    # An earlier settle may have written the failure, and its reply was lost: then it has not landed.
    verdicts = _applied_before(doubtful, success=Verdict.LANDED, worker=worker, using=using)
    return {key: verdict for key, verdict in verdicts.items() if verdict is not Verdict.STALE}


def complete(report: Report, *, worker: str, using: str, now: datetime | None = None) -> bool:
    """Write a success in the caller's open transaction, which on SQLite must have begun with the fence.

    Waits for the row if somebody else has locked it. Returns whether the fence let it through; if not,
    nothing was written, and the caller must roll back.
    """
    settlement = settlement_of(report, unroutable_grace=0.0)
    completion = engine(using).complete(settlement, worker=worker, using=using, now=now)
    if completion is CompletionResult.HAS_CHILDREN:
        with by_primary_key(using):
            unblock_children([], succeeded=[settlement.job_id], using=using, now=now)
    return completion is not CompletionResult.REFUSED


def _write_or_split(
    settlements: list[Settlement], *, worker: str, using: str, now: datetime | None
) -> dict[AttemptKey, Verdict]:
    try:
        return _write(settlements, worker=worker, using=using, now=now)
    except Exception as error:
        if not refuses_data(error):
            raise
        if len(settlements) > 1:
            one_by_one = [
                _write_or_split([settlement], worker=worker, using=using, now=now)
                for settlement in settlements
            ]
            return {key: verdict for each in one_by_one for key, verdict in each.items()}
        written = _write_failure(_refused(settlements[0], error), worker=worker, using=using, now=now)
        return {key: Verdict.REFUSED if it is Verdict.APPLIED else it for key, it in written.items()}


def _write_failure(
    settlement: Settlement, *, worker: str, using: str, now: datetime | None
) -> dict[AttemptKey, Verdict]:
    """Write a refused outcome as a failure; without its history if even that is refused.

    A row with the attempt's number, made by hand, must not keep a job running forever.
    """
    try:
        return _write([settlement], worker=worker, using=using, now=now)
    except Exception as error:
        if not refuses_data(error):
            raise
        return _write([settlement.bare()], worker=worker, using=using, now=now)


def _refused(settlement: Settlement, error: Exception) -> Settlement:
    """Turn an outcome that the database refuses into a failure that it will take."""
    kind = type(error)
    text = ascii(str(error))[1:1001]
    info = replace(
        REFUSED.error,
        class_path=f"{kind.__module__}.{kind.__qualname__}",
        message=f"{REFUSED.error.message}: {text}",
    )
    return settlement_of(
        settlement.report._replace(outcome=replace(REFUSED, error=info)), unroutable_grace=0.0
    )


def _with_unmatched(
    verdicts: dict[AttemptKey, Verdict],
    settlements: list[Settlement],
    *,
    worker: str,
    using: str,
    now: datetime | None,
) -> dict[AttemptKey, Verdict]:
    rest = [settlement for settlement in settlements if settlement.key not in verdicts]
    return verdicts | _unmatched(rest, worker=worker, using=using, now=now) if rest else verdicts


def _unmatched(
    settlements: list[Settlement], *, worker: str, using: str, now: datetime | None
) -> dict[AttemptKey, Verdict]:
    """Tell stale reports from rows that were only locked, and from writes that had been applied before.

    A report sent before may have been applied by a COMMIT whose reply was lost. That commit may still be
    under way, so its row is locked first; then the attempt's row in the history says it.
    """
    held = fence.still_held([settlement.key for settlement in settlements], worker, using=using, now=now)
    verdicts = {
        settlement.key: Verdict.LOCKED if settlement.key in held else Verdict.STALE
        for settlement in settlements
    }
    doubtful = [
        settlement.key
        for settlement in settlements
        if settlement.report.sent_before and verdicts[settlement.key] is Verdict.STALE
    ]
    if doubtful:
        verdicts |= _applied_before(doubtful, success=Verdict.APPLIED, worker=worker, using=using)
    return verdicts


def _applied_before(
    keys: list[AttemptKey], *, success: Verdict, worker: str, using: str
) -> dict[AttemptKey, Verdict]:
    """Return what the history says of attempts; ``success`` is the verdict on a recorded success."""
    verdict_of = {AttemptOutcome.SUCCEEDED.value: success, AttemptOutcome.CANCELLED.value: Verdict.CANCELLED}
    job_ids = [key.job_id for key in keys]
    with writing(using):
        jobs = Job.objects.using(using).filter(pk__in=job_ids).order_by("pk")
        free = set(unlocked(jobs, using=using).values_list("pk", flat=True))
        there = set(jobs.values_list("pk", flat=True))
        rows = (
            Attempt.objects.using(using)
            .filter(job_id__in=job_ids, worker=worker)
            .exclude(outcome=AttemptOutcome.ABANDONED.value)
            .values_list("job_id", "number", "outcome")
        )
        applied = {
            AttemptKey(job_id, n): verdict_of.get(outcome, Verdict.APPLIED) for job_id, n, outcome in rows
        }
    return {
        key: applied[key]
        if key in applied
        else Verdict.LOCKED
        if key.job_id in there - free
        else Verdict.STALE
        for key in keys
    }
