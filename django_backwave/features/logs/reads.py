"""Reads a job's logs, for its page and for ``result.log()``."""

import time
from uuid import UUID

from django_backwave import conf
from django_backwave.core.bounds import KEPT_ATTEMPTS
from django_backwave.models import Attempt, Log, Worker
from django_backwave.store.database import clock

#: The time within which a healthy worker writes the log of an attempt that has ended.
LOG_WRITE_SECONDS = 1.0


def newest_logs(job_id: UUID, *, most: int = KEPT_ATTEMPTS, using: str) -> list[Log]:
    """Return a job's logs, the newest first."""
    return list(Log.objects.using(using).filter(job_id=job_id).order_by("-attempt").readable()[:most])


def read_log_text(job_id: UUID, attempt: int | None, *, using: str) -> str:
    """Return the log of one attempt, or the logs of all attempts in order."""
    if conf.log_storage_mode() != "off":
        _wait_for_last_lines(job_id, using)
    logs = newest_logs(job_id, using=using)
    return "".join(log.text for log in reversed(logs) if attempt in (None, log.start_number))


def _wait_for_last_lines(job_id: UUID, using: str) -> None:
    """Wait if an attempt has just ended: its log is written after its outcome, and may be incomplete."""
    now = clock.read(using)
    just_ended = Attempt.objects.using(using).filter(
        job_id=job_id,
        finished_at__range=(clock.add_seconds(now, -LOG_WRITE_SECONDS), now),
        # Only real workers write logs late. Test helpers have no ``Worker`` row, and write immediately.
        worker__in=Worker.objects.values("name"),
    )
    if just_ended.exists():
        time.sleep(LOG_WRITE_SECONDS)
