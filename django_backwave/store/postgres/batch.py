"""Runs a claim, a settle, or both together in a single round trip to PostgreSQL.

A claim locks its rows with SKIP LOCKED and starts their leases. A settle locks the rows that pass the fence,
and writes the jobs, their history and their tags. One statement is one transaction and one round trip. A busy
worker settles one batch and claims the next batch in the same statement.

A settle also frees the next job of each sequence. A statement can't see its own writes, so the claim then
follows as a second statement. It takes the freed jobs in their queue's order, like any other due job. If
the settle has skipped a job, that claim takes nothing, because that job's successor may have to run first.
"""

from collections.abc import Sequence
from datetime import datetime
from itertools import chain
from typing import Any
from uuid import UUID

from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.work import AttemptKey, Claimed
from django_backwave.store.common.claim_types import ClaimRequest, ClaimResult
from django_backwave.store.common.end_columns import ExpiredJob
from django_backwave.store.common.settlements import Settlement, trim_history
from django_backwave.store.database import notify
from django_backwave.store.postgres import plan_cache
from django_backwave.store.postgres.claim import AwareDatetimeCache, build_claim_fragment, parse_claimed_row
from django_backwave.store.postgres.sequences import build_advance_fragment
from django_backwave.store.postgres.settle import (
    ALL_SETTLED,
    HAS_NO_CHILDREN,
    NOT_FLAGGED_AS_PARENT,
    build_settle_fragment,
)
from django_backwave.store.postgres.statement_parts import (
    SUMMARY_NUMBER_INDEX,
    SUMMARY_QUEUE_INDEX,
    SUMMARY_TEXT_INDEX,
    SQLFragment,
)


def settle_and_claim(
    settlements: Sequence[Settlement], request: ClaimRequest, *, worker: str, using: str, now: datetime | None
) -> tuple[dict[AttemptKey, SettleVerdict], ClaimResult]:
    """Write the settlements that pass the fence, and claim the requested jobs, in one round trip."""
    settling = _build_settle_parts(settlements, using, now, with_parents=False)
    advances_sequences = len(settling) > 1
    if advances_sequences:
        statements = [settling, [build_claim_fragment(request, using, now, only_if=ALL_SETTLED)]]
    else:
        statements = [[*settling, build_claim_fragment(request, using, now)]]
    return _run_statements(statements, settlements, worker, using, now)


def claim(request: ClaimRequest, *, worker: str, using: str, now: datetime | None) -> ClaimResult:
    """Claim without a settle."""
    return _run_statements([[build_claim_fragment(request, using, now)]], (), worker, using, now)[1]


def settle(
    settlements: Sequence[Settlement],
    *,
    with_parents: bool = False,
    worker: str,
    using: str,
    now: datetime | None,
) -> dict[AttemptKey, SettleVerdict]:
    """Settle without a claim."""
    parts = _build_settle_parts(settlements, using, now, with_parents=with_parents)
    return _run_statements([parts], settlements, worker, using, now)[0]


def _build_settle_parts(
    settlements: Sequence[Settlement], using: str, now: datetime | None, *, with_parents: bool
) -> list[SQLFragment]:
    """Return the fragments that write the outcomes and advance their jobs' sequences."""
    if not settlements:
        return []
    if with_parents:  # the caller advances the sequences, after it has freed the children
        return [build_settle_fragment(settlements, using, now, only_if="true")]
    sequences = {name for each in settlements if (name := each.report.job.sequence)}
    # The children of a job in a sequence never wait for the sweep, even if they were enqueued while it ran.
    is_no_parent = HAS_NO_CHILDREN if sequences else NOT_FLAGGED_AS_PARENT
    parts = [build_settle_fragment(settlements, using, now, only_if=is_no_parent)]
    if sequences:
        parts.append(build_advance_fragment(sequences, using, now))
    return parts


def _run_statements(
    statements: Sequence[Sequence[SQLFragment]],
    settlements: Sequence[Settlement],
    worker: str,
    using: str,
    now: datetime | None,
) -> tuple[dict[AttemptKey, SettleVerdict], ClaimResult]:
    """Send statements, each given as its fragments, in one round trip."""
    values: dict[str, Any] = {"worker": worker, "now": now}
    for part in chain.from_iterable(statements):
        values |= part.values
    labelled = [_assemble_label_and_sql(parts) for parts in statements]
    if len(labelled) == 1:
        rows = plan_cache.fetch(*labelled[0], values, using=using)
    else:
        rows = plan_cache.fetch_together(labelled, values, using=using)
    verdicts, result, freed = _parse_rows(rows, settlements)
    if freed:
        unclaimed = freed.keys() - {job.job_id for job in result.jobs}
        notify.announce_freed_jobs({freed[job_id] for job_id in unclaimed}, using=using)
    trim_history(settlements, verdicts, using=using)
    return verdicts, result


def _assemble_label_and_sql(parts: Sequence[SQLFragment]) -> tuple[str, str]:
    sql = "WITH RECURSIVE " + ", ".join(part.tables for part in parts)
    sql += " UNION ALL ".join(part.select for part in parts)
    return "_and_".join(part.label for part in parts), sql


def _parse_rows(
    rows: list[tuple[Any, ...]], settlements: Sequence[Settlement]
) -> tuple[dict[AttemptKey, SettleVerdict], ClaimResult, dict[UUID, str]]:
    """Return the verdicts, the claim's result, and the queue of each job that was freed in a sequence.

    A claimed job's row starts with an "expired" flag, the job's id and its name. A row without an id is a
    summary row. The settle's summary holds the string for ``_parse_verdicts``, and the claim's summary holds
    the number of skipped jobs. A freed job's summary holds its queue, and its id as the string.
    """
    jobs: list[Claimed] = []
    expired: list[ExpiredJob] = []
    moved_to_lanes: list[tuple[str, str]] = []
    freed: dict[UUID, str] = {}
    settled, skipped, aware = "", 0, AwareDatetimeCache()
    for row in rows:
        if row[1] is None and row[SUMMARY_QUEUE_INDEX] is not None:
            freed[UUID(row[SUMMARY_TEXT_INDEX])] = row[SUMMARY_QUEUE_INDEX]
        elif row[1] is None:
            settled, skipped = row[SUMMARY_TEXT_INDEX] or settled, row[SUMMARY_NUMBER_INDEX] or skipped
        elif row[0]:
            expired.append(ExpiredJob(row[1], row[2]))
        elif (job := parse_claimed_row(row, aware)).lane is None:
            jobs.append(job)
        else:
            moved_to_lanes.append((job.queue, job.lane))
    result = ClaimResult(jobs, expired, skipped, moved_to_lanes=tuple(moved_to_lanes))
    return _parse_verdicts(settled, settlements), result, freed


def _parse_verdicts(indexes: str, settlements: Sequence[Settlement]) -> dict[AttemptKey, SettleVerdict]:
    """Return a verdict for each written settlement, from the string that the settle's SQL has returned.

    The string lists indexes into ``settlements``, counted from 1. A negative index marks a cancelled job.
    """
    return {
        settlements[abs(position) - 1].key: SettleVerdict.APPLIED if position > 0 else SettleVerdict.CANCELLED
        for position in map(int, indexes.split())
    }
