"""Enqueues the reactions to dead letters, in the transaction that dead-letters or quarantines the jobs.

A job's own reaction is stored in its row, because the worker that ends the job may not have the job's code.
"""

from collections.abc import Collection
from datetime import datetime
from uuid import UUID

from django.core.exceptions import ImproperlyConfigured
from django.db.models import Case, TextField, When
from django.utils.module_loading import import_string

from django_backwave import conf
from django_backwave.base.ids import new_id
from django_backwave.core import task_header
from django_backwave.core.text.jsontext import decode_json, encode_json
from django_backwave.core.work import IS_REACTION, NewJob, from_json
from django_backwave.logs import get_logger
from django_backwave.models import Job
from django_backwave.models.readable import HasUnreadableValue, corruptible_fields
from django_backwave.store.common.tags import insert_tags
from django_backwave.store.database import clock, notify
from django_backwave.store.database.failpoint import failpoint

logger = get_logger("store")


def enqueue_reactions(job_ids: Collection[UUID], *, using: str, now: datetime | None = None) -> None:
    """Enqueue the reactions of jobs that this transaction has just dead-lettered or quarantined."""
    if not job_ids:
        return
    dead = Job.objects.using(using).filter(pk__in=job_ids).exclude(reaction=IS_REACTION)
    # Read a corrupt ``reaction`` or ``headers`` column as NULL. An error here would roll back the job's
    # outcome, and also prevent the project-wide reaction.
    own_reaction, headers = (
        Case(When(HasUnreadableValue(name), then=None), default=Job.as_stored(name), output_field=TextField())
        if corruptible_fields([Job._meta.get_field(name)], using)
        else Job.as_stored(name)
        for name in ("reaction", "headers")
    )
    new = [
        job._replace(
            payload=encode_json({"args": [str(pk)], "kwargs": {}}),
            headers=task_header.remove_from_headers(job_headers),
        )
        for pk, text, job_headers in dead.values_list("pk", own_reaction, headers)
        for job in _build_reactions(pk, text)
    ]
    if new:
        at = clock.read(using, now)
        Job.objects.using(using).bulk_create(Job(**Job.values_of(job, at)) for job in new)
        insert_tags({job.id: job.tags for job in new}, using=using)
        failpoint("react: jobs written")
        notify.wake_workers({job.queue for job in new}, using=using)


def _build_reactions(job_id: UUID, own_reaction: str | None) -> list[NewJob]:
    """Return the jobs to enqueue for a dead letter: the ``ON_DEAD_LETTER`` job and the job's own reaction.

    If both have the same job name, only the job's own reaction is returned.
    """
    found = {}
    for source in (project_wide_reaction, lambda: own_reaction):
        try:
            if text := source():
                job = from_json(new_id(), decode_json(text))
                found[job.name] = job
        except Exception:  # only log it, or every later try to end this job would fail in the same way
            logger.exception("action=reaction_failed job=%s: its reaction can't be read", job_id)
    return list(found.values())


def project_wide_reaction() -> str | None:
    """Return the ``ON_DEAD_LETTER`` reaction, encoded as in a job's row. Raises ImproperlyConfigured."""
    path = conf.value("ON_DEAD_LETTER")
    try:
        return None if path is None else str(import_string(path).as_reaction())
    except Exception as error:  # importing the user's module may raise anything
        raise ImproperlyConfigured(
            f"BACKWAVE['ON_DEAD_LETTER'] must be the dotted path of a job that takes a job's id, got "
            f"{path!r}: {error}"
        ) from error
