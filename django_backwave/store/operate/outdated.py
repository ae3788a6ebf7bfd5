"""Warns of requeued jobs whose key has a newer generation: their old arguments may undo its work.

They are not refused, because each generation of a key may just as well be work of its own.
"""

from collections.abc import Iterable
from uuid import UUID

from django_backwave.logs import get_logger
from django_backwave.store.reads import generations

logger = get_logger("store")


def warn(job_ids: Iterable[UUID], *, using: str) -> None:
    """Log a warning for each of these jobs that is not the last generation of its key."""
    for job_id, newest in generations.outdated(job_ids, using=using).items():
        logger.warning(
            "action=old_generation job=%s newest=%s: the requeued job runs with its old arguments, "
            "after a newer job of its key. Cancel it if they are stale.",
            job_id,
            newest,
        )
