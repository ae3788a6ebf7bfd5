"""Reads steps for ``why()`` and the admin."""

from collections.abc import Collection
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import Case, Q, TextField, Value, When
from django.db.models.functions import Coalesce, Left

from django_backwave.core.states import TERMINAL
from django_backwave.core.steps import MAX_PENDING_EVENTS, MAX_STEPS, StepKind, StepRecord
from django_backwave.core.text.jsontext import decode_json
from django_backwave.features.steps.loop_position import LoopPosition, LoopRows
from django_backwave.features.steps.store import events
from django_backwave.features.steps.store import marks as steps
from django_backwave.features.steps.store.parts import read_parts
from django_backwave.models import Job, Mark
from django_backwave.models.fields import select_raw_text

#: The characters that are shown of a result, an error or an event's value.
EXCERPT_LENGTH = 200


class Wait(NamedTuple):
    """The ``sleep()`` or ``receive()`` step in which a job is waiting."""

    name: str
    kind: str
    until: datetime | None
    events: list[str]


class LoopSummary(NamedTuple):
    """How far a loop has come. The two texts name rows by their keys, which may be private."""

    done: int
    total: int
    last_finished: str
    failed_at: str


class PartsSummary(NamedTuple):
    """How far the parts of a ``wait_for()`` step have come."""

    step: StepRecord
    ended: int
    total: int


def summarize_parts(mark: Mark, *, using: str) -> PartsSummary | None:
    """Summarize an unfinished ``wait_for()`` step that has parts. Return None for any other mark."""
    if mark.kind != StepKind.WAIT_FOR or mark.done_at is not None:
        return None
    step = steps.to_step_record(mark)
    parts = read_parts(mark.job_id, step, using=using)
    return PartsSummary(step, sum(each.state in TERMINAL for each in parts), len(parts)) if parts else None


def awaited_parts(job: Job, *, using: str) -> PartsSummary | None:
    """Summarize the ``wait_for()`` step in which a job has stopped, if there is one."""
    if not job.attempt:
        return None
    unfinished = steps.step_marks([job.pk], using).filter(kind=StepKind.WAIT_FOR, done_at=None).readable()
    mark = steps.order_by_last_write(unfinished).last()
    return None if mark is None else summarize_parts(mark, using=using)


def current_waits(job_ids: Collection[UUID], *, using: str) -> dict[UUID, Wait]:
    """Return the ``sleep()`` or ``receive()`` step in which each of these jobs is waiting, if any.

    After a deploy, a job may have several unfinished steps. The one that was written last is used.
    """
    found = steps.order_by_last_write(steps.step_marks(job_ids, using).filter(done_at=None).defer("result"))
    records = {mark.job_id: steps.to_step_record(mark) for mark in found}
    last = {pk: Wait(each.name, each.kind, each.until, each.events) for pk, each in records.items()}
    return {job_id: wait for job_id, wait in last.items() if wait.kind in (StepKind.SLEEP, StepKind.RECEIVE)}


def was_woken_by_event(job_id: UUID, names: Collection[str], *, using: str) -> bool:
    """Whether a job has an event with one of these names that has already made it due."""
    return events.pending_events(job_id, using).filter(name__in=names, fresh=None).exists()


def read_steps_and_events(job_id: UUID, *, secrets: bool, using: str) -> tuple[list[Any], list[Any]]:
    """Return a job's steps, and the events that it has not received.

    Each has the attribute ``text``: the start of its result, error or value. That may be sensitive, so it is
    empty unless ``secrets`` is true.
    """

    def excerpt(*columns: str) -> Any:
        texts = map(select_raw_text, columns)
        return (
            Left(Coalesce(*texts, Value(""), output_field=TextField()), EXCERPT_LENGTH + 1)
            if secrets
            else Value("")
        )

    marks = steps.order_by_last_write(steps.step_marks([job_id], using)).defer("result", "error")
    position = Case(When(kind=StepKind.EACH, then=select_raw_text("result")), output_field=TextField())
    described = marks.annotate(
        text=excerpt("error", "result"), failed=Q(error__isnull=False), position=position
    )
    sent = events.pending_events(job_id, using).defer("value")
    return (
        list(described[:MAX_STEPS]),
        list(sent.annotate(text=excerpt("value"))[:MAX_PENDING_EVENTS]),
    )


def has_loop_advanced_since(job_ids: Collection[UUID], timestamp: float, *, using: str) -> bool:
    """Whether a loop of one of these jobs has finished a row since a time, in seconds since the epoch."""
    loops = steps.step_marks(job_ids, using).filter(kind=StepKind.EACH).defer("result").readable()
    times = (steps.to_step_record(mark).detail.get("advanced_at") for mark in loops[:MAX_STEPS])
    return any(isinstance(at, int) and at >= timestamp for at in times)


def has_loop(job_id: UUID, *, using: str) -> bool:
    """Whether a job has begun a loop."""
    return steps.step_marks([job_id], using).filter(kind=StepKind.EACH).exists()


def summarize_loop(mark: Any) -> LoopSummary | None:
    """Summarize a mark from ``read_steps_and_events``. Return None if it is no loop, or can't be read."""
    if mark.kind != StepKind.EACH:
        return None
    try:
        position, detail = LoopPosition.decode(mark.position), decode_json(mark.detail)
        return LoopSummary(
            position.done,
            position.expected_total(int(detail["total"]), is_complete=bool(mark.done_at) and not mark.failed),
            last_finished=str(LoopRows(detail["model"], [position.after])) if position.after else "",
            failed_at=str(detail.get("failed_at", "")),
        )
    except LookupError, OverflowError, RecursionError, TypeError, ValueError:
        return None
