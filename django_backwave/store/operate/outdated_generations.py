"""Detects requeued jobs whose key has a newer job. Running the old arguments may undo the newer job's work.

Such a requeue is refused only on request, because each generation of a key may also be separate work. There
are two exceptions. Under ``unique_for="unless_failed"`` all generations are the same work, so the newest
supersedes the others. And a replacement supersedes the job that was cancelled for it.
"""

from collections.abc import Iterable, Mapping
from itertools import batched
from uuid import UUID

from django_backwave.core.outcome import SUPERSEDED_CAUSE
from django_backwave.logs import get_logger
from django_backwave.models import Job, Key
from django_backwave.store.enqueue.unique.key_rows import BATCH_SIZE

logger = get_logger("store")


def find_outdated(job_ids: Iterable[UUID], *, using: str) -> dict[UUID, UUID]:
    """Map each job that is an older generation of its key to the job of the newest generation."""
    found: dict[UUID, UUID] = {}
    for batch in batched(job_ids, BATCH_SIZE):
        keys = _key_ids_by_job(batch, using)
        # The key's row names the newest job even after that job has been pruned.
        newest = dict(Key.objects.using(using).filter(pk__in=keys.values()).values_list("pk", "job_id"))
        found |= {pk: newest[key_id] for pk, key_id in keys.items() if newest.get(key_id, pk) != pk}
    return found


def find_superseded(newest: Mapping[UUID, UUID], *, using: str) -> set[UUID]:
    """Return the jobs in a result of ``find_outdated`` whose work the newest generation has taken over."""
    found: set[UUID] = set()
    for batch in batched(newest, BATCH_SIZE):
        keys = _key_ids_by_job(batch, using)
        rows = Key.objects.using(using).filter(pk__in=keys.values(), supersedes=True)
        ids = set(rows.values_list("pk", flat=True))
        found |= {pk for pk, key_id in keys.items() if key_id in ids}
        replaced = Job.objects.using(using).filter(pk__in=batch, cause=SUPERSEDED_CAUSE)
        found.update(replaced.values_list("pk", flat=True))
    return found


def _key_ids_by_job(job_ids: Iterable[UUID], using: str) -> dict[UUID, UUID]:
    jobs = Job.objects.using(using).filter(pk__in=job_ids, key__isnull=False)
    return {pk: Key.id_of(queue, key or "") for pk, queue, key in jobs.values_list("pk", "queue", "key")}


def warn_of_requeued(requeued: Mapping[UUID, UUID]) -> None:
    """Log a warning for each requeued old generation. ``requeued`` maps each to its key's newest job."""
    for job_id, newest in requeued.items():
        logger.warning(
            "action=old_generation job=%s newest=%s: the requeued job runs with its old arguments, "
            "after a newer job of its key. Cancel it if they are stale.",
            job_id,
            newest,
        )
