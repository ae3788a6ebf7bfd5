"""Writes outcomes: locks the free rows, sends one fenced UPDATE for each group, then writes the history."""

from collections import defaultdict
from collections.abc import Callable, Hashable
from datetime import datetime
from functools import partial

from django_backwave.core.outcome import under_cancel
from django_backwave.core.protocol import Verdict
from django_backwave.core.states import AttemptOutcome, JobState
from django_backwave.core.work import AttemptKey
from django_backwave.models import Lease
from django_backwave.store import fence
from django_backwave.store.database import clock
from django_backwave.store.database.failpoint import passing
from django_backwave.store.database.locking import unlocked, writing
from django_backwave.store.entries import Entry, row_values, write_history

#: Outputs of up to this many characters share an UPDATE. A batch of longer ones could exceed MySQL's packet.
SHORT_OUTPUT = 4000


def settle(
    entries: list[Entry], *, parents: bool = False, worker: str, using: str, now: datetime | None
) -> dict[AttemptKey, Verdict]:
    """Write the entries that pass the fence, and return their verdicts; jobs with children only if asked."""
    write = partial(_write_groups, entries, parents=parents, worker=worker, using=using, now=now)
    try:
        matched = write(group_key=_same_values)
    except _TornGroup:
        matched = write(group_key=lambda entry: entry.key)  # one row each: the count is the verdict
    cancelled = JobState.CANCELLED
    return {
        entry.key: Verdict.CANCELLED if entry.decision.state is cancelled else Verdict.APPLIED
        for entry in matched
    }


class _TornGroup(Exception):
    """An UPDATE for several rows matched only some of them, and does not say which."""


def _write_groups(
    entries: list[Entry],
    *,
    group_key: Callable[[Entry], Hashable],
    parents: bool,
    worker: str,
    using: str,
    now: datetime | None,
) -> list[Entry]:
    groups: defaultdict[Hashable, list[Entry]] = defaultdict(list)
    matched: list[Entry] = []
    with writing(using):
        for entry in _free_entries(entries, parents, using):
            groups[group_key(entry)].append(entry)
        at = clock.read(using, now)
        for group in groups.values():
            attempt = group[0].key.attempt
            leases = fence.held([entry.job_id for entry in group], attempt, worker, using=using, now=now)
            count = leases.update(**row_values(group, at, using))
            if 0 < count < len(group):
                raise _TornGroup
            matched += group if count else []
        passing("settle: rows written")
        write_history(matched, worker, at, door="settle", using=using)
    return matched


def _free_entries(entries: list[Entry], parents: bool, using: str) -> list[Entry]:
    """Lock the rows that nobody else has locked, and return their entries as a cancel changes them."""
    leases = Lease.objects.using(using).of([entry.job_id for entry in entries]).order_by("pk")
    rows = unlocked(leases, using=using).values_list("pk", "cancel_requested_at", "latching")
    cancels = {pk: asked for pk, asked, latching in rows if parents or latching is None}
    return [
        entry if cancels[entry.job_id] is None else _under_cancel(entry)
        for entry in entries
        if entry.job_id in cancels
    ]


def _same_values(entry: Entry) -> Hashable:
    output = entry.decision.output if len(entry.decision.output or "") > SHORT_OUTPUT else None
    decision = entry.decision._replace(outcome=AttemptOutcome.SUCCEEDED, error=None, output=output)
    return (entry.key.attempt, entry.progress, decision)


def _under_cancel(entry: Entry) -> Entry:
    decision = under_cancel(entry.decision)
    if decision.state is JobState.CANCELLED:  # the attempt then counts as cancelled, and not as a failure
        decision = decision._replace(outcome=AttemptOutcome.CANCELLED, failures=entry.report.job.failures)
    return entry._replace(decision=decision)
