"""Warns when an enqueue is deduplicated against an existing job that won't do the requested work."""

from __future__ import annotations

import json
from inspect import Parameter
from typing import TYPE_CHECKING, Any

from django.utils.functional import LazyObject, Promise

from django_backwave import conf, mistakes
from django_backwave.client.arguments.encode import encode_call
from django_backwave.client.arguments.type_tags import parse_payload
from django_backwave.client.jobs import as_backwave_task
from django_backwave.client.registry import signature_of
from django_backwave.core import celery
from django_backwave.core.keys import Admission, Window
from django_backwave.core.states import GIVEN_UP

if TYPE_CHECKING:
    from django_backwave.base.task_types import AnyTask
    from django_backwave.client.results import JobResult
    from django_backwave.core.work import NewJob
    from django_backwave.store.enqueue.unique.result import EnqueueResult


def warn(task: AnyTask, job: NewJob, outcome: EnqueueResult, existing_job: JobResult) -> None:
    """Warn if an enqueue returned a dead letter, or the job that made the enqueue.

    Cancelled and discarded jobs cause no warning, because a person or ``discard_on`` ended them on purpose.
    """
    if job.intent is None or outcome.admission is not Admission.RETURN:
        return
    prefix = f"An enqueue of {job.name} made no job, because its key belongs to the job {existing_job.id}"
    if existing_job.state in GIVEN_UP:
        remedy = _remedy_text(task, job.intent.window, existing_job)
        text = (
            f"{prefix}, which is {existing_job.state.label}. {remedy} If such "
            "a job should just end, list its error in discard_on."
        )
        mistakes.warn("failed_key", job.name, text, about=existing_job.id)
    elif _is_caller_with_other_arguments(task, job, outcome):
        text = (
            f"{prefix}, which made this enqueue itself, with other arguments. To work through a table, use "
            "context.each(). Otherwise put the arguments that differ into the key."
        )
        # No Python warning, which would fail the tests of projects that drop such enqueues on purpose.
        mistakes.log("own_key", job.name, text)


def _is_caller_with_other_arguments(task: AnyTask, job: NewJob, outcome: EnqueueResult) -> bool:
    if job.schema == celery.SCHEMA:  # no two messages are equal, and a task can't use a loop
        return False
    caller = mistakes.calling_job.get()
    if caller is None or caller.job_id != outcome.job_id:
        return False
    try:
        old, new = _arguments_by_name(task, caller.payload), _arguments_by_name(task, job.payload)
    except TypeError:  # a decorator takes other arguments than the function that it wraps
        return _differ(parse_payload(caller.payload), parse_payload(job.payload))
    defaults = {name: _encoded_default(task, name) for name in old.keys() ^ new.keys()}
    return Parameter.empty in defaults.values() or _differ(defaults | old, defaults | new)


def _differ(old: Any, new: Any) -> bool:
    """Compare stored values, in which two equal secrets have different ciphertexts."""
    if old == new:
        return False
    if not conf.value("ENCRYPTION_KEYS"):
        return True
    from django_backwave.base import encryption

    return not encryption.are_equal_calls(json.dumps(old, sort_keys=True), json.dumps(new, sort_keys=True))


def _arguments_by_name(task: AnyTask, payload: str) -> dict[str, Any]:
    """Return stored arguments by their parameters' names, whether they were passed by name or position."""
    call, context = parse_payload(payload), [None] if task.takes_context else []
    return signature_of(task.func).bind_partial(*context, *call.args, **call.kwargs).arguments


def _encoded_default(task: AnyTask, name: str) -> Any:
    """Return a parameter's default as an enqueue would store it, or ``Parameter.empty`` if it couldn't."""
    default = signature_of(task.func).parameters[name].default
    # Only the handler may evaluate a lazy default. ``isinstance()`` would do that too.
    if issubclass(type(default), LazyObject | Promise):
        return Parameter.empty
    try:
        return encode_call(as_backwave_task(task), [default], {}).call.args[0]
    except Exception:  # encoding may run project code, and a diagnostic must not fail the enqueue
        return Parameter.empty


def _remedy_text(task: AnyTask, unique_for: Window | float, existing_job: JobResult) -> str:
    again = (
        'enqueue it once with on_conflict="new_generation"'
        if existing_job.cause == "pruned"
        else "requeue that job"
    )
    if unique_for is Window.FOREVER and not as_backwave_task(task).steps:
        return (
            f'To do the work, {again}. With unique_for="unless_failed", such an enqueue makes a new job, '
            "which has new idempotency keys."
        )
    return f"To do the work, {again}."
