"""Warns of an enqueue that makes no job, although the job of its key won't do its work."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from django_backwave import mistakes
from django_backwave.client import keys
from django_backwave.client.arguments.reading import rebuilt
from django_backwave.client.arguments.tags import Call, call_in
from django_backwave.client.jobs import BackWaveTask, adopt
from django_backwave.core.keys import Admission, Window
from django_backwave.core.outcome import DONE_CAUSE
from django_backwave.core.states import JobState
from django_backwave.exceptions import InvalidJob
from django_backwave.store.key_owners import differing

if TYPE_CHECKING:
    from django_backwave.client.results import JobResult
    from django_backwave.compat import AnyTask
    from django_backwave.core.work import NewJob
    from django_backwave.store.keys import Landed


def warn(task: AnyTask, job: NewJob, landed: Landed, found: JobResult) -> None:
    """Warn if an enqueue was answered with a job that has failed, is cancelled, or is for other work."""
    if landed.admission is not Admission.RETURN or job.intent is None:
        return
    nothing = f"An enqueue of {job.name} made no job, because its key belongs to the job {found.id}"
    if found.state.is_terminal and found.state is not JobState.SUCCEEDED:
        if not found.cause.startswith(DONE_CAUSE):
            text = f"{nothing}, which is {found.state.label}. {_remedy(task, job.intent.window, found)}"
            mistakes.warn("failed_key", job.name, text, about=found.id)
    elif landed.is_stopping:
        text = f"{nothing}, which is being cancelled. Enqueue it again when that job has stopped."
        mistakes.warn("failed_key", job.name, text, about=found.id)
    elif other := _other_work(adopt(task), job, found):
        mistakes.warn("shared_key", job.name, f"{nothing}, {other}", about=found.id)


def _remedy(task: AnyTask, window: Window | float, found: JobResult) -> str:
    again = 'use on_conflict="new_generation"' if found.cause == "pruned" else "requeue that job"
    if window is Window.FOREVER and not adopt(task).steps:
        return (
            f'To do the work, {again}. With unique_for="unless_failed", such an enqueue makes a new job, '
            "which has new idempotency keys."
        )
    return f"To do the work, {again}."


def _other_work(task: BackWaveTask, job: NewJob, found: JobResult) -> str:
    """Return why a key's format has made the same text of other values, if it has."""
    key, owner = task.key, job.intent and job.intent.owner
    if not isinstance(key, keys.KeyFormat) or not (owner or key.text.count("{") > 1):
        return ""
    with suppress(InvalidJob, TypeError, ValueError):  # it was stored for other code
        ours, theirs = (
            rebuilt(task, call)[:2] for call in (call_in(job.payload), Call(found.args, found.kwargs, True))
        )
        if other := differing(owner, key.owner(task, *theirs)):
            return (
                f"whose row only has the same primary key as this {other}. That key is older than version "
                "0.4. Enqueue this one with using(key=...) and a key that names its model."
            )
        if key(task, *theirs) == job.key and key.parts(task, *ours) != key.parts(task, *theirs):
            return (
                f"whose other values make the same text in {key.text!r}. Use a separator that none contains."
            )
    return ""
