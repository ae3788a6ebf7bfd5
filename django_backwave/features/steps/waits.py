"""The steps that wait: for a time, or for an event.

An event that is committed after the deadline is still received, unless the timeout is recorded by then.
Rescheduling the job can move the end of a sleep either way, but can only delay the timeout of a receive.
"""

from typing import Any, NoReturn

from django_backwave.base.durations import seconds_between
from django_backwave.client.datetime_checks import end_of_wait
from django_backwave.core.bounds import MAX_SECONDS
from django_backwave.core.outcome import (
    Snoozed,
)
from django_backwave.core.steps import Kind, StepRecord, base_name_of
from django_backwave.exceptions import (
    Snooze,
)
from django_backwave.features.steps.attempt_state import SharedStepState, with_result
from django_backwave.features.steps.store import events
from django_backwave.features.steps.store.marks import lock_waits
from django_backwave.store.database import clock
from django_backwave.worker.database import session_changes


@session_changes.untracked()
def sleep(course: SharedStepState, length: Any, step: StepRecord) -> StepRecord:
    """Record a sleep as done if its time is over. Otherwise end the attempt until then."""
    step, left = _with_deadline(course, step, length)
    return _suspend_attempt(course, step, left) if left > 0 else course.marks.write(step._replace(done=True))


@session_changes.untracked()
def receive(course: SharedStepState, words: list[str], timeout: Any, step: StepRecord) -> StepRecord:
    """Record the oldest of these events, or the timeout. If there is neither yet, end the attempt."""
    # Read the clock first, so that no timely event is missed.
    step, left = _with_deadline(course, step, timeout)
    step = step.with_detail(events=words, words=list(course.task.steps))
    job_id, using, taken = course.attempt.job.job_id, course.attempt.using, list[int]()
    if left > 0 and events.oldest_event(job_id, words, using=using) is None:
        _suspend_attempt(course, step, left)

    def take() -> StepRecord:
        lock_waits(job_id, using=using)
        if (event := events.oldest_event(job_id, words, using=using)) is None:
            error = f"no event {' or '.join(map(repr, words))} came in time"
            return step._replace(done=True, error=error)
        event_id, name, value = event
        taken.append(event_id)
        return with_result(step if name == base_name_of(step.name) else step.with_detail(event=name), value)

    def remove() -> None:
        for event_id in taken:
            events.remove(event_id, using=using)

    # Lock the job before its event, in the same order as ``events.wake_waiting_jobs``. That function then
    # skips the job instead of waiting for the lock.
    return course.marks.write_with(take, then=remove)


def _with_deadline(course: SharedStepState, step: StepRecord, length: Any) -> tuple[StepRecord, float]:
    """Return the step with its ``until`` set, and the seconds until then."""
    course.marks.check_connection()
    now = clock.read(course.attempt.using)
    until = step.until or end_of_wait(length, now, f"The time of context.{step.kind}({step.name!r})")
    return step._replace(until=until), seconds_between(now, until)


def _suspend_attempt(course: SharedStepState, step: StepRecord, seconds: float) -> NoReturn:
    if course.marks.known.get(step.name) != step:
        course.marks.write(step)
    seconds = min(max(1.0, seconds), MAX_SECONDS - 1)
    course.end_attempt(Snooze(seconds), Snoozed(seconds, receives=step.kind == Kind.RECEIVE))
