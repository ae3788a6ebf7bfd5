"""Finds one stored job by its id, and reads, cancels, requeues or discards it for the backend."""

from __future__ import annotations

from typing import TYPE_CHECKING
from uuid import UUID

from django.tasks.exceptions import TaskResultDoesNotExist

from django_backwave import conf
from django_backwave.client import key_results, placement, results
from django_backwave.client.name_checks import check_discard_done_flag, check_operator_note
from django_backwave.core.actions import CancelResult, DiscardResult, RequeueResult
from django_backwave.store.database.sqlite_write_lock import take_sqlite_write_lock
from django_backwave.store.operate import actions, cross_shard
from django_backwave.store.operate.discard import discard
from django_backwave.store.reads import lookups

if TYPE_CHECKING:
    from django_backwave.client.backend import BackWaveBackend
    from django_backwave.client.results import JobResult


def get_result(backend: BackWaveBackend, result_id: str | UUID) -> JobResult:
    """Return a job's current result, even if its handler no longer exists.

    Raises TaskResultDoesNotExist for an unknown or malformed id.
    """
    job_id, using = _locate_job(result_id)
    row = lookups.find_record(job_id, using=using)
    if row is None:
        raise TaskResultDoesNotExist(result_id)
    return results.from_row(row, backend)


def cancel_job(result_id: str) -> CancelResult:
    """Cancel a job (G8), and return the outcome. Raises TaskResultDoesNotExist."""
    job_id, using = _locate_job_for_write(result_id)
    done = actions.cancel([job_id], using=using)
    if job_id not in done:
        raise TaskResultDoesNotExist(result_id)
    return done[job_id]


def requeue_job(backend: BackWaveBackend, result_id: str, *, reset_failures: bool) -> RequeueResult:
    """Requeue a finished job, and return the outcome.

    Raises TaskResultDoesNotExist, and KeyBusy while another generation of its key is unfinished.
    """
    job_id, using = _locate_job_for_write(result_id)
    done = actions.requeue([job_id], reset_failures=reset_failures, using=using)
    if job_id not in done:
        raise TaskResultDoesNotExist(result_id)
    if done[job_id] is RequeueResult.KEY_BUSY:
        raise key_results.key_busy_error(backend, result_id, using=using)
    return done[job_id]


def discard_job(result_id: str, *, note: str, done: bool | None) -> DiscardResult:
    """Close a dead letter without running it, and return the outcome. Raises TaskResultDoesNotExist."""
    job_id, using = _locate_job_for_write(result_id)
    found = discard([job_id], note=check_operator_note(note), done=check_discard_done_flag(done), using=using)
    if job_id not in found:
        raise TaskResultDoesNotExist(result_id)
    return found[job_id]


def _locate_job(result_id: object) -> tuple[UUID, str]:
    """Return a job's id and its database. Raises TaskResultDoesNotExist."""
    try:
        job_id = UUID(str(result_id))
    except ValueError:
        raise TaskResultDoesNotExist(result_id) from None
    if (using := placement.find_job_database(job_id, getattr(result_id, "database", None))) is None:
        raise TaskResultDoesNotExist(result_id)
    return job_id, using


def _locate_job_for_write(result_id: object) -> tuple[UUID, str]:
    """Return a job's id and database, in order to change the job. Raises TaskResultDoesNotExist.

    With shards, raises ForeignTransaction if the caller's open transaction is on another database, because
    rolling that transaction back would not undo the change.
    """
    job_id, using = _locate_job(result_id)
    if conf.shards():
        cross_shard.refuse_foreign_transactions([using])
    take_sqlite_write_lock(using)
    return job_id, using
