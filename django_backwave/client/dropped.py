"""Warns of an enqueue that makes no job, although the job of its key won't do its work."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from django.db import connection
from django.db.models import Model

from django_backwave import mistakes
from django_backwave.client import keys, registry, shard_choice
from django_backwave.client.arguments.reading import rebuilt
from django_backwave.client.arguments.rows import owner_of
from django_backwave.client.arguments.tags import Call, call_in
from django_backwave.client.jobs import BackWaveTask, adopt
from django_backwave.core.jsontext import decode_json
from django_backwave.core.keys import Admission, Window
from django_backwave.core.outcome import DONE_CAUSE
from django_backwave.core.states import GIVEN_UP, JobState
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job
from django_backwave.store.key_owners import differing
from django_backwave.store.latches import rows

if TYPE_CHECKING:
    from django_backwave.client.results import JobResult
    from django_backwave.compat import AnyTask
    from django_backwave.core.work import NewJob
    from django_backwave.store.keys import Landed


def warn(task: AnyTask, job: NewJob, landed: Landed, found: JobResult) -> None:
    """Warn if an enqueue was answered with a job that has failed, is cancelled, or is for other work."""
    if job.intent is None:
        return
    if job.intent.window is Window.UNLESS_FAILED and (landed.generation or 0) > 1 and found.created:
        _warn_of_children(job, found)
    if landed.admission is not Admission.RETURN:
        return
    nothing = f"An enqueue of {job.name} made no job, because its key belongs to the job {found.id}"
    if found.state.is_terminal and found.state is not JobState.SUCCEEDED:
        if not found.cause.startswith(DONE_CAUSE):
            text = f"{nothing}, which is {found.state.label}. {_remedy(task, job.intent.window, found)}"
            mistakes.warn("failed_key", job.name, text, about=found.id)
    elif landed.is_stopping:
        text = f"{nothing}, which is being cancelled. Enqueue it again when that job has stopped."
        mistakes.warn("failed_key", job.name, text, about=found.id)
    elif other := _other_tenant(job, found) or _other_work(adopt(task), job, found):
        mistakes.warn("shared_key", job.name, f"{nothing}, {other}", about=found.id)


def _warn_of_children(job: NewJob, found: JobResult) -> None:
    older = Job.objects.using(found.handle._using()).filter(
        queue=job.queue, key=found.key, state__in=GIVEN_UP
    )
    if waited_for := list(rows.with_patient_children(older).values_list("pk", flat=True)[:1]):
        text = (
            f"The job {found.id} of {job.name} takes the place of {waited_for[0]}, but the jobs after that "
            "one don't wait for it. Once it has succeeded, discard the old one with done=True, so that they "
            "run."
        )
        mistakes.warn("superseded_parent", job.name, text, about=waited_for[0])


def _remedy(task: AnyTask, window: Window | float, found: JobResult) -> str:
    again = (
        'enqueue it once with on_conflict="new_generation"' if found.cause == "pruned" else "requeue that job"
    )
    if window is Window.FOREVER and not adopt(task).steps:
        return (
            f'To do the work, {again}. With unique_for="unless_failed", such an enqueue makes a new job, '
            "which has new idempotency keys."
        )
    return f"To do the work, {again}."


def _other_tenant(job: NewJob, found: JobResult) -> str:
    """With django-tenants, return why the key's job is another tenant's, going by the schema's header."""
    if job.headers and (schema := getattr(connection, "schema_name", None)):
        rows = Job.objects.using(found.handle._using()).filter(pk=found.id)
        theirs = rows.values_list("headers", flat=True).first() or {}
        if any(own == schema != theirs.get(name, own) for name, own in decode_json(job.headers).items()):
            return (
                f"which is for another tenant than {schema!r}. Put the schema's name into the key, or "
                "enqueue work that tenants share in the public schema."
            )
    return ""


def _other_work(task: BackWaveTask, job: NewJob, found: JobResult) -> str:
    """Return why a key's format has made the same text of other values, if it has."""
    key, owner = task.key, job.intent and job.intent.owner
    if not isinstance(key, keys.KeyFormat):
        return _other_row(task, job, found)
    if not (owner or key.text.count("{") > 1):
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


def _other_row(task: BackWaveTask, job: NewJob, found: JobResult) -> str:
    """Return the same for a key that the application has made: it may have only an instance's primary key."""
    if shard_choice.has_rows(job):
        with suppress(InvalidJob, TypeError, ValueError):
            calls = call_in(job.payload), Call(found.args, found.kwargs, True)
            ours, theirs = (registry.bound(task, *rebuilt(task, call)[:2]) for call in calls)
            for name, row in ours.items():
                its = theirs[name]
                is_alike = isinstance(row, Model) and isinstance(its, Model) and row.pk == its.pk
                if is_alike and str(row.pk) in (job.key or "") and differing(owner_of(row), owner_of(its)):
                    return (
                        f"whose {name} only has the same primary key as this {owner_of(row)}. Put the model "
                        "and its database into the key."
                    )
    return ""
