"""Writes an atomic job's success: first the fenced UPDATE, then the history."""

from datetime import datetime
from typing import Any
from uuid import UUID

from django.db import connections

from django_backwave.models import Job, Lease
from django_backwave.models.fields import EncodedJSON
from django_backwave.models.lease import LeaseQuerySet
from django_backwave.store import fence
from django_backwave.store.common.end_columns import columns_for_end
from django_backwave.store.common.settlements import CompletionResult, Settlement, trim_history
from django_backwave.store.common.success_row import insert_success_row
from django_backwave.store.common.tags import insert_tags
from django_backwave.store.database import clock, compiled
from django_backwave.store.database.compiled import Statement, compile_select
from django_backwave.store.database.failpoint import failpoint
from django_backwave.store.database.locking import force_primary_key, lock_rows


def write_atomic_success(
    settlement: Settlement, *, worker: str, using: str, now: datetime | None
) -> CompletionResult:
    """Wait for the job's row, and write a success if the fence lets it through."""
    leases = _lock_held_lease(settlement, worker, using, now)
    values, completion = _success_columns(settlement, using, now), CompletionResult.DONE
    with force_primary_key(using):
        if not leases.filter(latching=None).update(**values):  # a job without children needs only this UPDATE
            if not leases.update(**values):
                return CompletionResult.STALE
            completion = CompletionResult.HAS_CHILDREN
    failpoint("complete: row written")
    insert_success_row(settlement, worker=worker, using=using)
    failpoint("complete: history written")
    insert_tags({settlement.job_id: settlement.tags}, using=using)
    failpoint("complete: tags written")
    trim_history([settlement], [settlement.key], using=using)
    return completion


def _success_columns(settlement: Settlement, using: str, now: datetime | None) -> dict[str, Any]:
    """Return the UPDATE's values. The UPDATE reads the database's clock itself, which saves a statement."""
    decision = settlement.decision
    values = {
        **columns_for_end(decision.state, decision.cause, clock.current_time(using, now), using),
        "failures": decision.failures,
        "output": None if decision.output is None else EncodedJSON(decision.output),
        "worker": "",
        "lease_expires_at": None,
        "first_due_at": None,
        "unroutable_since": None,
    }
    if settlement.started_at is not None:
        values["started_at"] = settlement.started_at
    if settlement.progress is not None:
        values["progress"] = EncodedJSON(settlement.progress)
    return values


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
