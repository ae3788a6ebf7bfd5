"""Inserts the attempt row of an atomic job's success, in the handler's transaction."""

from contextlib import nullcontext
from datetime import datetime
from uuid import UUID

from django.db import IntegrityError, transaction
from django.db.models import Subquery

from django_backwave.core.states import AttemptOutcome
from django_backwave.models import Attempt, Job
from django_backwave.store.common.settlements import Settlement, log_refused_record
from django_backwave.store.database import compiled
from django_backwave.store.database.compiled import Statement, compile_insert
from django_backwave.store.database.locking import is_postgres


def insert_success_row(settlement: Settlement, *, worker: str, using: str) -> None:
    """Insert the row. If it collides with another row, log that, and leave the transaction usable."""
    job = settlement.report.job
    try:
        # Only PostgreSQL aborts the whole transaction when a statement breaks a constraint.
        with transaction.atomic(using) if is_postgres(using) else nullcontext():
            _insert_attempt(
                job.job_id, job.attempt, job.start_number, worker, settlement.started_at, using=using
            )
    except IntegrityError as error:
        transaction.set_rollback(False, using)
        log_refused_record(settlement, "history", error)


@compiled.cached_statement
def _insert_attempt(
    job_id: UUID, number: int, start_number: int, worker: str, started_at: datetime | None, *, using: str
) -> Statement:
    attempt = Attempt(
        job_id=job_id,
        number=number,
        start_number=start_number,
        worker=worker,
        started_at=started_at,
        finished_at=Subquery(Job.objects.filter(pk=job_id).values("finished_at")),
        outcome=AttemptOutcome.SUCCEEDED.value,
    )
    return compile_insert([attempt], using=using)
