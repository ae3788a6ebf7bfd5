"""Estimates when a running job began, until the worker's next heartbeat writes the real time.

Each heartbeat writes the start of every handler that has begun. So a job without a start had not begun at its
claim, nor at its worker's last heartbeat. Neither time is stored, but the lease and the worker's row give
bounds. The estimate never follows the current time, so a job whose worker has died keeps getting older.
"""

from datetime import datetime

from django_backwave import conf
from django_backwave.base.timestamps import to_project_datetime, to_utc
from django_backwave.models import Job
from django_backwave.store.database import clock
from django_backwave.store.reads.lookups import HEARTBEAT_MARGIN_SECONDS


def estimate_start(job: Job, *, earliest: datetime, worker_seen_at: datetime | None) -> datetime:
    """Return a time shortly before the start of a running job's attempt.

    ``earliest`` is the first time at which the job could have been claimed.
    """
    now = clock.read_host_clock(job._state.db or conf.jobs_database())
    estimate = to_utc(earliest)
    has_waited = (now - estimate).total_seconds() > HEARTBEAT_MARGIN_SECONDS
    unstarted_at = _last_known_unstarted_at(job, worker_seen_at) if has_waited else None
    if unstarted_at is not None and unstarted_at <= now:  # else the lease is longer than was assumed
        estimate = max(estimate, unstarted_at)
    return to_project_datetime(min(estimate, now))  # the database's clock may be ahead


def _last_known_unstarted_at(job: Job, worker_seen_at: datetime | None) -> datetime | None:
    if job.lease_expires_at is None:
        return None
    lease = conf.seconds("LEASE") if job.lease_seconds is None else job.lease_seconds
    leased_at = clock.add_seconds(job.lease_expires_at, -lease)
    # With ``--lease``, a worker's leases may be longer than the setting, which makes ``leased_at`` too late.
    if job.lease_seconds is None and worker_seen_at is not None:
        leased_at = min(leased_at, to_utc(worker_seen_at))
    return clock.add_seconds(leased_at, -HEARTBEAT_MARGIN_SECONDS)
