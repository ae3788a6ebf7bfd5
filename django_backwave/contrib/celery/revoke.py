"""Implements Celery's revoke, which cancels waiting tasks but lets started tasks keep running."""

from collections.abc import Sequence
from uuid import UUID

from django_backwave.core.states import UNFINISHED, JobState
from django_backwave.models import Job
from django_backwave.store.operate import actions, locks
from django_backwave.store.running import celery_marks


def revoke(job_ids: Sequence[UUID], *, actor: str, using: str) -> None:
    """Cancel jobs, but let started tasks keep running. A started task gets a mark that stops its retries."""
    with locks.lock_jobs(list(job_ids), using=using):
        states = actions.lock_and_read_states(job_ids, using)
        started = celery_marks.last_started_attempts(job_ids, using=using)
        running = Job.objects.using(using).filter(pk__in=started, state=JobState.RUNNING.value)
        spared = {
            id: attempt for id, attempt in running.values_list("pk", "attempt") if started[id] == attempt
        }
        celery_marks.upsert_marks(spared, celery_marks.REVOKED, using=using)
        ids = [id for id, state in states.items() if state in UNFINISHED and id not in spared]
        actions.cancel_directly(ids, actor=actor, using=using)
