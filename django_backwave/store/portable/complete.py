"""Writes an atomic job's success: first the fenced UPDATE, then the history."""

from datetime import datetime
from uuid import UUID

from django.db import connections

from django_backwave.models import Job, Lease
from django_backwave.models.lease import LeaseQuerySet
from django_backwave.store import fence
from django_backwave.store.common.settlements import (
    CompletionResult,
    Settlement,
    job_update_values,
    write_history,
)
from django_backwave.store.database import clock, compiled
from django_backwave.store.database.compiled import Statement, compile_select
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.locking import force_primary_key, lock_rows


def write_atomic_success(
    settlement: Settlement, *, worker: str, using: str, now: datetime | None
) -> CompletionResult:
    """Wait for the job's row, and write a success if the fence lets it through."""
    leases, at = _lock_held_lease(settlement, worker, using, now), clock.read(using, now)
    values, completion = job_update_values([settlement], at, using), CompletionResult.DONE
    with force_primary_key(using):
        if not leases.filter(latching=None).update(**values):  # a job without children needs only this UPDATE
            if not leases.update(**values):
                return CompletionResult.STALE
            completion = CompletionResult.HAS_CHILDREN
    failpoint("complete: row written")
    write_history([settlement], worker, at, stage="complete", using=using)
    return completion


def _lock_held_lease(settlement: Settlement, worker: str, using: str, now: datetime | None) -> LeaseQuerySet:
    if connections[using].vendor == "sqlite":
        # Don't check the lease's expiry. This transaction checked it at its start, and has held SQLite's only
        # write lock since, so no other worker can have claimed the job.
        leases: LeaseQuerySet = Lease.objects.using(using).of([settlement.job_id])
        return leases.held_by(worker, settlement.key.attempt)
    # Wait for the row lock in a separate statement. MySQL's clock is fixed at the start of a statement, so an
    # UPDATE that waited would compare the lease's expiry with an outdated time.
    _lock_job(settlement.job_id, using=using)
    return fence.held_leases([settlement.job_id], settlement.key.attempt, worker, using=using, now=now)


@compiled.cached_statement
def _lock_job(job_id: UUID, *, using: str) -> Statement:
    job = Job.objects.using(using).filter(pk=job_id)
    return compile_select(lock_rows(job, using=using).values_list("pk"))
