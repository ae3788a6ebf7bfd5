"""Runs a claim, a settle, or both together as a single PostgreSQL statement.

A claim locks its rows with SKIP LOCKED and starts their leases. A settle locks the rows that pass the fence,
and writes the jobs, their history and their tags. One statement is one transaction and one round trip. A busy
worker settles one batch and claims the next batch in the same statement.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Any

from django_backwave.core.protocol import SettleVerdict
from django_backwave.core.work import AttemptKey, Claimed
from django_backwave.store.common.claim_types import ClaimRequest, ClaimResult
from django_backwave.store.common.end_columns import ExpiredJob
from django_backwave.store.common.settlements import Settlement, trim_history
from django_backwave.store.postgres import plan_cache
from django_backwave.store.postgres.claim import AwareDatetimeCache, build_claim_fragment, parse_claimed_row
from django_backwave.store.postgres.settle import build_settle_fragment
from django_backwave.store.postgres.statement_parts import SUMMARY_NUMBER_INDEX, SUMMARY_TEXT_INDEX


def settle_and_claim(
    settlements: Sequence[Settlement],
    request: ClaimRequest | None,
    *,
    with_parents: bool = False,
    worker: str,
    using: str,
    now: datetime | None,
) -> tuple[dict[AttemptKey, SettleVerdict], ClaimResult]:
    """Write the settlements that pass the fence, and claim the requested jobs, in one statement."""
    parts = [build_settle_fragment(settlements, using, now, with_parents=with_parents)] if settlements else []
    parts += [build_claim_fragment(request, using, now)] if request else []
    sql = "WITH RECURSIVE " + ", ".join(part.tables for part in parts)
    sql += " UNION ALL ".join(part.select for part in parts)
    values: dict[str, Any] = {"worker": worker, "now": now}
    for part in parts:
        values |= part.values
    label = "_and_".join(part.label for part in parts)
    verdicts, result = _parse_rows(plan_cache.fetch(label, sql, values, using=using), settlements)
    trim_history(settlements, verdicts, using=using)
    return verdicts, result


def claim(request: ClaimRequest, *, worker: str, using: str, now: datetime | None) -> ClaimResult:
    """Claim without a settle."""
    return settle_and_claim((), request, worker=worker, using=using, now=now)[1]


def settle(
    settlements: Sequence[Settlement],
    *,
    with_parents: bool = False,
    worker: str,
    using: str,
    now: datetime | None,
) -> dict[AttemptKey, SettleVerdict]:
    """Settle without a claim."""
    return settle_and_claim(
        settlements, None, with_parents=with_parents, worker=worker, using=using, now=now
    )[0]


def _parse_rows(
    rows: list[tuple[Any, ...]], settlements: Sequence[Settlement]
) -> tuple[dict[AttemptKey, SettleVerdict], ClaimResult]:
    """Parse the statement's rows. A job's row starts with an "expired" flag, the job's id and its name.

    A row without an id is a summary row. The settle's summary holds the string for ``_parse_verdicts``, and
    the claim's summary holds the number of skipped jobs.
    """
    jobs: list[Claimed] = []
    expired: list[ExpiredJob] = []
    moved_to_lanes: list[tuple[str, str]] = []
    settled, skipped, aware = "", 0, AwareDatetimeCache()
    for row in rows:
        if row[1] is None:
            settled, skipped = row[SUMMARY_TEXT_INDEX] or settled, row[SUMMARY_NUMBER_INDEX] or skipped
        elif row[0]:
            expired.append(ExpiredJob(row[1], row[2]))
        elif (job := parse_claimed_row(row, aware)).lane is None:
            jobs.append(job)
        else:
            moved_to_lanes.append((job.queue, job.lane))
    return _parse_verdicts(settled, settlements), ClaimResult(
        jobs, expired, skipped, moved_to_lanes=tuple(moved_to_lanes)
    )


def _parse_verdicts(indexes: str, settlements: Sequence[Settlement]) -> dict[AttemptKey, SettleVerdict]:
    """Return a verdict for each written settlement, from the string that the settle's SQL has returned.

    The string lists indexes into ``settlements``, counted from 1. A negative index marks a cancelled job.
    """
    return {
        settlements[abs(position) - 1].key: SettleVerdict.APPLIED if position > 0 else SettleVerdict.CANCELLED
        for position in map(int, indexes.split())
    }
