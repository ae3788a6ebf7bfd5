"""What is written at the end of an attempt: a report, what was decided, and the columns for that."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from django_backwave.core.outcome import Decision, Released, decide
from django_backwave.models import Attempt
from django_backwave.store.database import clock

if TYPE_CHECKING:
    from datetime import datetime
    from uuid import UUID

    from django_backwave.core.protocol import Report
    from django_backwave.core.work import AttemptKey


class Entry(NamedTuple):
    """An attempt that is settled: its report, and what to write for it as long as no cancel was requested.

    ``recorded``: whether it gets a row in the history. ``progress`` is JSON text.
    """

    key: AttemptKey
    report: Report
    decision: Decision
    recorded: bool
    tags: tuple[tuple[str, str], ...]
    progress: str | None

    @property
    def job_id(self) -> UUID:
        """The job's id, as the claim brought it: the key has to make one."""
        return self.report.job.job_id

    @property
    def started_at(self) -> datetime | None:
        """When the handler started, by the database's clock."""
        after = self.report.started_after
        return None if after is None else clock.after(self.report.job.claimed_at, after)

    def bare(self) -> Entry:
        """Return what is written of it where its history is refused: the end of the job alone."""
        return self._replace(recorded=False, tags=(), progress=None)


def entry_of(report: Report, *, unroutable_grace: float) -> Entry:
    """Decide what to write for a report."""
    job, outcome = report.job, report.outcome
    decision = decide(outcome, job, jitter=report.jitter, unroutable_grace=unroutable_grace)
    never_taken_up = report.started_after is None and report.took is None
    if job.unroutable_for is not None and never_taken_up and isinstance(outcome, Released):
        # Nobody has looked for its handler: the time for which there has been none goes on.
        decision = decision._replace(unroutable=True)
    recorded = decision.recorded or report.started_after is not None
    return Entry(job.key, report, decision, recorded, report.tags, report.progress)


def columns(decision: Decision, at: datetime) -> dict[str, Any]:
    """Return what ends a lease: the columns of the job that any decision writes."""
    values: dict[str, Any] = {
        "failures": decision.failures,
        "lease_expires_at": None,
        "finished_at": at if decision.state.is_terminal else None,
        "cause": decision.cause,
        "worker": "",
        "state": decision.state.value,
    }
    if decision.due_in is not None:
        values["due_at"] = clock.after(at, decision.due_in)
    return values


def attempt_row(
    key: AttemptKey, worker: str, started_at: datetime | None, decision: Decision, at: datetime
) -> Attempt:
    """Return the row of the history for an attempt that has ended."""
    error = decision.error
    return Attempt(
        job_id=key.job_id,
        number=key.attempt,
        worker=worker,
        started_at=started_at,
        finished_at=at,
        outcome=decision.outcome.value,
        error_class=error.class_path if error else "",
        message=error.message if error else "",
        traceback=error.traceback if error else "",
    )
