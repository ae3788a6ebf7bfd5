"""The steps that wait: for a time, or for an event.

An event that is committed after the deadline is still received, unless the timeout is recorded by then.
An operator's reschedule can shorten or extend a sleep, but can only extend the timeout of a ``receive()``.
"""

from typing import Any, NoReturn

from django_backwave.base.durations import seconds_between
from django_backwave.client.datetime_checks import step_wait_deadline
from django_backwave.core.bounds import MAX_SECONDS
from django_backwave.core.outcome import (
    Snoozed,
)
from django_backwave.core.steps import StepKind, StepRecord, base_name_of
from django_backwave.exceptions import (
    Snooze,
)
from django_backwave.features.steps.attempt_state import SharedStepState, step_with_result
from django_backwave.features.steps.store import events
from django_backwave.features.steps.store.marks import lock_open_receives
from django_backwave.store.database import clock
from django_backwave.worker.database import session_changes


@session_changes.untracked()
def sleep(state: SharedStepState, duration: Any, step: StepRecord) -> StepRecord:
    """Record a sleep as done if its time is over. Otherwise end the attempt, to resume after the sleep."""
    step, seconds_left = _with_deadline(state, step, duration)
    return (
        _suspend_attempt(state, step, seconds_left)
        if seconds_left > 0
        else state.marks.write(step._replace(done=True))
    )


@session_changes.untracked()
def receive(state: SharedStepState, event_names: list[str], timeout: Any, step: StepRecord) -> StepRecord:
    """Take the oldest event with one of these names as the step's result, or record that the wait timed out.

    If there is no event and time is left, end the attempt, so that the job waits.
    """
    # Read the clock before looking for events, so that an event sent just before the deadline is not missed.
    step, seconds_left = _with_deadline(state, step, timeout)
    step = step.with_detail(events=event_names, words=list(state.task.steps))
    job_id, using, taken = state.attempt.job.job_id, state.attempt.using, list[int]()
    if seconds_left > 0 and events.oldest_event(job_id, event_names, using=using) is None:
        _suspend_attempt(state, step, seconds_left)

    def take() -> StepRecord:
        lock_open_receives(job_id, using=using)
        if (event := events.oldest_event(job_id, event_names, using=using)) is None:
            error = f"no event {' or '.join(map(repr, event_names))} came in time"
            return step._replace(done=True, error=error)
        event_id, name, value = event
        taken.append(event_id)
        return step_with_result(
            step if name == base_name_of(step.name) else step.with_detail(event=name), value
        )

    def remove() -> None:
        for event_id in taken:
            events.remove(event_id, using=using)

    # Delete the event only after the mark is written, which locks the job's row. ``wake_waiting_jobs`` takes
    # its locks in the same order, so it skips this job instead of waiting for the event's lock.
    return state.marks.write_with(take, then=remove)


def _with_deadline(state: SharedStepState, step: StepRecord, duration: Any) -> tuple[StepRecord, float]:
    """Return the step with its ``until`` set, and the seconds until then."""
    state.marks.check_connection()
    now = clock.read(state.attempt.using)
    until = step.until or step_wait_deadline(duration, now, f"The time of context.{step.kind}({step.name!r})")
    return step._replace(until=until), seconds_between(now, until)


def _suspend_attempt(state: SharedStepState, step: StepRecord, seconds: float) -> NoReturn:
    if state.marks.known.get(step.name) != step:
        state.marks.write(step)
    seconds = min(max(1.0, seconds), MAX_SECONDS - 1)
    state.end_attempt(Snooze(seconds), Snoozed(seconds, receives=step.kind == StepKind.RECEIVE))
