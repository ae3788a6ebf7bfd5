"""Keeps a worker from starting beside one that is older than 2.0.

Such a worker misreads the steps that later versions record, and its sweep can repeat an atomic job that has
committed at a strict isolation level (G23).
"""

import math
import time

from django.core.management.base import CommandError

from django_backwave.logs import get_logger
from django_backwave.store.reads.lookups import MAX_SILENCE_SECONDS, live_workers_before_version_2

logger = get_logger("worker")

CHECK_INTERVAL_SECONDS = 1.0


def refuse_older_workers(using: str) -> None:
    """Raise CommandError if a worker of 0.x or 1.x is alive.

    A killed worker leaves its row behind. So this waits until a row is written again, or is too old.
    """
    workers = live_workers_before_version_2(using=using)
    if not workers:
        return
    first_seen_at = {worker.name: worker.seen_at for worker in workers}
    line = "action=waiting_to_start worker=%s version=%s: waiting up to %.0f s to see if it has ended"
    logger.warning(line, workers[0].name, workers[0].version, MAX_SILENCE_SECONDS)
    # The wait has a bound of its own, because a row's time is in the future after the clock was set back.
    for _ in range(math.ceil(MAX_SILENCE_SECONDS / CHECK_INTERVAL_SECONDS)):
        time.sleep(CHECK_INTERVAL_SECONDS)
        if not (workers := live_workers_before_version_2(using=using)):
            return
        for worker in workers:
            if worker.seen_at != first_seen_at.get(worker.name):
                raise CommandError(
                    f"Worker {worker.name} runs version {worker.version} on database {using!r}, and could "
                    "misread or repeat this version's jobs. Stop all workers older than 2.0, and wait until "
                    "they have exited."
                )
