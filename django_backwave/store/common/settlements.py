"""Turns a report into the job's new columns, its attempt row and its tags."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import datetime
from enum import Enum, auto
from itertools import chain
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import Case, Value, When
from django.db.models.functions import Coalesce

from django_backwave.core.bounds import KEPT_ATTEMPTS, TAG_KEY_LENGTH, TAG_VALUE_LENGTH
from django_backwave.core.outcome import Cancelled, Decision, ErrorInfo, Released, Snoozed, Unroutable, decide
from django_backwave.core.protocol import Report
from django_backwave.core.states import AttemptOutcome
from django_backwave.core.text.storable_text import escape_json, escape_text
from django_backwave.core.work import AttemptKey
from django_backwave.logs import get_logger
from django_backwave.models import Attempt, Job
from django_backwave.models.fields import EncodedJSON, InstantField
from django_backwave.store.common import end_columns
from django_backwave.store.common.tags import insert_tags, trim_tags
from django_backwave.store.database import clock
from django_backwave.store.database.bulk_insert import insert_columns
from django_backwave.store.database.errors import one_line_message
from django_backwave.store.database.expressions import ValueByJobId
from django_backwave.store.database.failpoint import failpoint

logger = get_logger("store")


class Settlement(NamedTuple):
    """What a settle writes for one report. The engine overrides ``decision`` if a cancel was requested.

    ``recorded``: whether the attempt gets a row in the job's history. ``progress`` is JSON text.
    ``unstarted``: whether the attempt ended without a failure before its handler started. Such an attempt
    doesn't count in the attempt numbers that handlers see.
    """

    key: AttemptKey
    report: Report
    decision: Decision
    recorded: bool
    tags: tuple[tuple[str, str], ...]
    progress: str | None
    unstarted: bool = False
    receives: bool = False  # the job begins to wait for an event
    parks: bool = False  # the job begins to wait for its parts
    may_hold_permit: bool = False  # see ``permits.py``

    @property
    def job_id(self) -> UUID:
        """The job's id. This is faster than ``key.job_id``, which builds a new UUID each time."""
        return self.report.job.job_id

    @property
    def started_at(self) -> datetime | None:
        """When the handler started, by the database's clock."""
        after = self.report.started_after
        return None if after is None else clock.add_seconds(self.report.job.claimed_at, after)

    def joined_text(self) -> str:
        """Return all text that the settlement writes, to measure it or to check its characters."""
        decision, error = self.decision, self.decision.error
        texts = [decision.output or "", decision.cause, self.progress or "", *chain.from_iterable(self.tags)]
        if error is not None:
            texts += [error.class_path, error.message, error.traceback]
        return "".join(texts)

    def escaped(self) -> Settlement:
        """Return a copy with all text but the tags in ASCII. The output and progress keep their values."""
        decision, error = self.decision, self.decision.error
        if error is not None:
            error = ErrorInfo(
                class_path=escape_text(error.class_path),
                message=escape_text(error.message),
                traceback=escape_text(error.traceback),
            )
        decision = decision._replace(
            output=decision.output and escape_json(decision.output),
            cause=escape_text(decision.cause),
            error=error,
        )
        return self._replace(decision=decision, progress=self.progress and escape_json(self.progress))

    def with_escaped_tags(self) -> Settlement:
        """Return a copy whose tags are in ASCII."""
        tags = tuple(
            (escape_text(key)[:TAG_KEY_LENGTH], escape_text(value)[:TAG_VALUE_LENGTH])
            for key, value in self.tags
        )
        return self._replace(tags=tags)


def log_refused_record(settlement: Settlement, left_out: str, error: Exception) -> None:
    """Log that an outcome was written without a part that the database has refused. Never raises."""
    job = settlement.report.job
    with suppress(Exception):
        logger.error(
            "action=record_refused job=%s name=%s attempt=%s left_out=%s error=%s: the outcome stands. %s",
            job.job_id,
            job.name,
            job.start_number,
            left_out,
            type(error).__name__,
            one_line_message(error)[:1000],
        )


def build_settlement(report: Report, *, unroutable_grace: float) -> Settlement:
    """Decide what to write for a report."""
    job, outcome = report.job, report.outcome
    decision = decide(outcome, job, jitter=report.jitter, unroutable_grace=unroutable_grace)
    if job.unroutable_for is not None and report.withdrawn:
        # The worker gave the job back before looking for its handler, so keep the job marked as unroutable.
        decision = decision._replace(unroutable=True)
    recorded = decision.recorded or report.started_after is not None
    unstarted = report.started_after is None and isinstance(outcome, Released | Unroutable | Cancelled)
    receives = parks = False
    if isinstance(outcome, Snoozed):
        receives, parks = outcome.receives, outcome.parts > 0
    # A handler that has ignored its timeout still runs, so the driver has built its report.
    may_hold_permit = report.may_hold_permit or decision.outcome is AttemptOutcome.TIMED_OUT
    return Settlement(
        job.key,
        report,
        decision,
        recorded,
        report.tags,
        report.progress,
        unstarted,
        receives,
        parks,
        may_hold_permit,
    )


class CompletionResult(Enum):
    """The result of an atomic job's fenced UPDATE."""

    STALE = auto()  # the fence refused
    DONE = auto()
    HAS_CHILDREN = auto()  # the success was written, and the caller must unblock the job's children


class _AttemptRow(NamedTuple):
    """The columns of an ``Attempt``. A batch of these is inserted without a model instance for each."""

    job_id: UUID
    number: int
    start_number: int
    worker: str
    started_at: datetime | None
    finished_at: datetime
    outcome: str
    error_class: str = ""
    message: str = ""
    traceback: str = ""

    @classmethod
    def from_settlement(cls, settlement: Settlement, worker: str, at: datetime) -> _AttemptRow:
        error, outcome = settlement.decision.error, settlement.decision.outcome.value
        texts = (error.class_path, error.message, error.traceback) if error else ()
        numbers = settlement.key.attempt, 0 if settlement.unstarted else settlement.report.job.start_number
        return cls(settlement.job_id, *numbers, worker, settlement.started_at, at, outcome, *texts)


def trim_attempts(keys: Collection[AttemptKey], *, using: str) -> None:
    """Keep the newest ``KEPT_ATTEMPTS`` attempts of jobs that have had more claims than that."""
    for key in keys:
        if key.attempt > KEPT_ATTEMPTS:
            attempts = Attempt.objects.using(using).filter(job_id=key.job_id)
            numbers = attempts.order_by("-number").values_list("number", flat=True)
            oldest_kept = numbers[KEPT_ATTEMPTS - 1 : KEPT_ATTEMPTS].first()
            if oldest_kept is not None:
                attempts.filter(number__lt=oldest_kept).delete()


def job_update_values(group: list[Settlement], at: datetime, using: str) -> dict[str, Any]:
    """Return the values of one UPDATE for several jobs, which may differ only in start time and output."""
    decision = group[0].decision
    now = Value(at, output_field=InstantField())
    # ``first_due_at`` is the time from which a job counts as late. For a job under a limit, use the current
    # time in place of ``due_at``, because waiting for the limit doesn't count as being late.
    first_due = Coalesce("first_due_at", Case(When(lane=None, then="due_at"), default=now))
    values = {
        # This must come before ``due_at``, whose old value it reads: MySQL assigns from left to right.
        "first_due_at": first_due if decision.keeps_first_due_time else None,
        **end_columns.columns_for_decision(decision, at, using),
        "output": _encoded_output(group[0]),
        "unroutable_since": Coalesce("unroutable_since", now) if decision.unroutable else None,
    }
    if decision.keeps_cause:
        del values["cause"]
    if group[0].unstarted:
        values["unstarted"] = Job.one_more_unstarted()
    starts = {each.job_id: started for each in group if (started := each.started_at) is not None}
    if starts:
        values["started_at"] = ValueByJobId("started_at", starts)
    if any(each.decision.output != decision.output for each in group):
        values["output"] = ValueByJobId("output", {each.job_id: _encoded_output(each) for each in group})
    if group[0].progress is not None:
        values["progress"] = EncodedJSON(group[0].progress)
    return values


def _encoded_output(settlement: Settlement) -> EncodedJSON | None:
    return None if settlement.decision.output is None else EncodedJSON(settlement.decision.output)


def write_history(matched: Sequence[Settlement], worker: str, at: datetime, *, using: str) -> None:
    """Insert the attempt rows and the tags of the settlements whose job rows were updated."""
    rows = [_AttemptRow.from_settlement(each, worker, at) for each in matched if each.recorded]
    if rows:
        insert_columns(Attempt, dict(zip(_AttemptRow._fields, zip(*rows, strict=True), strict=True)), using)
    failpoint("settle: history written")
    insert_tags({each.job_id: each.tags for each in matched if each.tags}, using=using)
    failpoint("settle: tags written")
    trim_history(matched, {settlement.key for settlement in matched}, using=using)


def trim_history(settlements: Sequence[Settlement], matched: Collection[AttemptKey], *, using: str) -> None:
    """Delete the oldest attempts and tags of jobs that have too many. A first attempt needs no trimming."""
    trim_attempts(matched, using=using)
    tagged = (settlement for settlement in settlements if settlement.tags and settlement.key in matched)
    trim_tags([settlement.job_id for settlement in tagged if settlement.key.attempt > 1], using=using)
