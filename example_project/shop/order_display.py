"""View models that present an order, its jobs and their steps to the templates."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from uuid import UUID

from django_backwave import JobState
from django_backwave.models import Job
from shop.models import Order

CSS_CLASS_BY_STATE = {
    JobState.SUCCEEDED: "good",
    JobState.RUNNING: "busy",
    JobState.DEAD_LETTERED: "bad",
    JobState.QUARANTINED: "bad",
}

#: How a job's cause begins once an operator has discarded the job as done by hand.
DONE_BY_HAND = "discarded: done by hand"


@dataclass(frozen=True, slots=True, kw_only=True)
class JobDisplay:
    """One job in the order list. ``job`` is None if it was pruned."""

    id: UUID
    job: Job | None = None
    now: datetime

    @classmethod
    def from_id(cls, job: UUID | None, jobs: Mapping[Any, Job], now: datetime) -> JobDisplay | None:
        return None if job is None else cls(id=job, job=jobs.get(job), now=now)

    @property
    def state(self) -> str:
        return self.job.get_state_display() if self.job else "pruned"  # type: ignore[no-any-return]

    @property
    def css_class(self) -> str:
        """The CSS class that colours the state's badge."""
        return CSS_CLASS_BY_STATE.get(self.job.job_state, "calm") if self.job else "calm"

    @property
    def unfinished(self) -> bool:
        return self.job is not None and not self.job.job_state.is_terminal

    @property
    def stopping(self) -> bool:
        """Whether it runs and was asked to stop: its handler learns of it at the next heartbeat."""
        return self.unfinished and self.job is not None and self.job.cancel_requested_at is not None

    @property
    def details(self) -> list[str]:
        """Short phrases about the job's attempts, failures and timing."""
        if self.job is None:
            return ["finished long ago"]
        details = [f"attempt {self.job.start_number}"] if self.job.start_number else []
        if self.job.failures:
            details.append(f"{self.job.failures} of {self.job.max_attempts} failures")
        return [*details, *self._describe_timing(self.job)]

    def _describe_timing(self, job: Job) -> list[str]:
        if job.job_state is JobState.WAITING:
            return ["waits for a worker and a place" if job.lane else "waits for the payment"]
        if job.job_state is JobState.READY:
            wait = (job.due_at - self.now).total_seconds()
            return [f"due in {_format_duration(wait)}" if wait > 0 else "waits for a worker"]
        if job.job_state.is_terminal and not job.start_number:
            return ["never started"]
        # A discard clears the start, and a job that is cancelled may have waited since its last attempt.
        if job.started_at is None or job.job_state in (JobState.CANCELLED, JobState.QUARANTINED):
            return [] if job.job_state.is_terminal else ["starting"]
        ran = ((job.finished_at or self.now) - job.started_at).total_seconds()
        return [f"took {_format_duration(ran)}" if job.finished_at else f"for {_format_duration(ran)}"]

    @property
    def output(self) -> str:
        """What the handler returned, as JSON."""
        if self.job is None or self.job.job_state is not JobState.SUCCEEDED:
            return ""
        return json.dumps(self.job.output, ensure_ascii=False)

    @property
    def progress(self) -> dict[str, Any] | None:
        """The progress that the running handler last reported."""
        running = self.job is not None and self.job.job_state is JobState.RUNNING
        return self.job.progress if self.job and running else None

    @property
    def cause(self) -> str:
        return self.job.cause if self.job else ""


@dataclass(frozen=True, slots=True)
class StepDisplay:
    """One item of ``result.steps()`` in the order list."""

    step: Any
    now: datetime

    @property
    def name(self) -> str:
        """The received event, if any. A waiting step is named after the first event that it accepts."""
        return str(self.step.event or self.step.name)

    @property
    def state(self) -> str:
        return str(self.step.state).replace("_", " ")

    @property
    def css_class(self) -> str:
        return {"done": "good", "waiting": "busy", "unfinished": "calm"}.get(self.state, "bad")

    @property
    def detail(self) -> str:
        """The remaining wait, or the step's result or error."""
        if self.state == "waiting":
            return f"{_format_duration((self.step.until - self.now).total_seconds())} left"
        if self.step.result is None:
            return str(self.step.error or "")
        return json.dumps(self.step.result, ensure_ascii=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class OrderCard:
    """An order and its jobs."""

    order: Order
    receipt: JobDisplay | None
    parcel: JobDisplay | None
    process: JobDisplay | None
    steps: Sequence[StepDisplay]

    @property
    def jobs(self) -> list[JobDisplay]:
        return [job for job in (self.receipt, self.parcel, self.process) if job]

    @property
    def unfinished(self) -> bool:
        return any(job.unfinished for job in self.jobs)

    @property
    def awaits_approval(self) -> bool:
        return any(step.state == "waiting" for step in self.steps)

    @property
    def can_be_packed(self) -> bool:
        payment = self.receipt and self.receipt.job
        may_be_paid = bool(self.order.receipt or (payment and payment.job_state is not JobState.CANCELLED))
        return may_be_paid and not (self.parcel and reason_not_to_pack_again(self.parcel.job))


def reason_not_to_pack_again(parcel: Job | None) -> str:
    """Say why a second job must not pack an order, or return "". ``parcel`` is None if it was pruned."""
    if parcel is None:
        return "may have been packed long ago"
    if not parcel.job_state.is_terminal:
        return "is being packed already"
    if parcel.job_state is JobState.SUCCEEDED or parcel.cause.startswith(DONE_BY_HAND):
        return "is packed already"
    if parcel.job_state is not JobState.CANCELLED:
        return "has a packing job that has failed. Requeue or discard it in the admin"
    return ""


def _format_duration(seconds: float) -> str:
    """Format a duration with its two largest units."""
    if seconds < 1:
        return "under 1 s"
    minutes, rest = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days or hours:
        return f"{days} d {hours} h" if days else f"{hours} h {minutes} min"
    return f"{minutes} min {rest} s" if minutes else f"{rest} s"
