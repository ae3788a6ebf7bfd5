"""Shortens the leases of stuck handlers just before the worker's exit ends them (G11).

Their jobs then run again in seconds. The leases can't be ended outright, because the handlers still run.
"""

import os
import time
from collections.abc import Sequence
from contextlib import suppress

from django.db import Error

from django_backwave import system
from django_backwave.core.work import Claimed
from django_backwave.store.database.running_statements import has_statement_older_than
from django_backwave.store.maintenance.takeover import shorten_leases
from django_backwave.store.running.heartbeat import renew
from django_backwave.worker import clock
from django_backwave.worker.maintenance.takeover import is_lengthened
from django_backwave.worker.processes.termination import block_new_subprocesses, set_exit_deadline
from django_backwave.worker.reporting.dropped_reports import call_with_timeout
from django_backwave.worker.runtime import Runtime

#: How long the exit waits for the database.
WRITE_TIMEOUT_SECONDS = 1.0

#: How long it waits for the statements that were running to end, most of which are other clients'.
STATEMENT_WAIT_SECONDS = 0.3
STATEMENT_POLL_SECONDS = 0.02

#: The process ends within this time after it has begun to shorten the leases, whatever its handlers do.
EXIT_DEADLINE_SECONDS = 2.0

#: The length of a shortened lease. It must outlast the process.
LAST_LEASE_SECONDS = 3.0


def shorten_leases_before_exit(runtime: Runtime, stuck: Sequence[Claimed]) -> None:
    """Make the stuck jobs' leases run out just after this process has ended.

    A lease that the project has lengthened stays, and so do all while a subprocess or a query may outlive
    the exit.
    """
    job_ids = [job.job_id for job in stuck if job.lease_seconds is None]
    if not job_ids or is_lengthened(runtime.options.lease) or runtime.process_scope is None:
        return

    def shorten() -> None:
        worker, using = runtime.name, runtime.using
        with suppress(Error, OSError, RuntimeError), runtime.shared.turn(urgent=True):
            if system.has_living_descendants(os.getpid()) or _is_statement_lingering(using):
                return
            set_exit_deadline(EXIT_DEADLINE_SECONDS)
            shortened = shorten_leases(job_ids, worker=worker, seconds=LAST_LEASE_SECONDS, using=using)
            if system.has_living_descendants(os.getpid()):  # a start was under way, or C code made one
                renew(dict.fromkeys(shortened), worker=worker, lease=runtime.options.lease, using=using)

    block_new_subprocesses()
    call_with_timeout(shorten, WRITE_TIMEOUT_SECONDS)


def _is_statement_lingering(using: str) -> bool:
    """Whether a statement that runs now doesn't end soon. A stuck handler may be waiting for it."""
    since = clock.monotonic()
    while has_statement_older_than(clock.monotonic() - since, using=using):
        if clock.monotonic() - since >= STATEMENT_WAIT_SECONDS:
            return True
        time.sleep(STATEMENT_POLL_SECONDS)
    return False
