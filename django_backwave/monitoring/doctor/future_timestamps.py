"""Checks for rows that were written while the database's clock was ahead."""

from collections.abc import Iterator
from datetime import datetime
from itertools import batched

from django.db.models import Q

from django_backwave.models import Job, Limit, Worker
from django_backwave.monitoring.doctor.results import CheckResult, Severity, format_count
from django_backwave.monitoring.doctor.rows import BATCH_SIZE, JobRow
from django_backwave.store.maintenance.clock_rewind import latest_plausible_time


def check_future_timestamps(rows: list[JobRow], *, using: str, now: datetime | None) -> Iterator[CheckResult]:
    """Report the sampled jobs, the limits and the workers that have timestamps in the future."""
    limit = latest_plausible_time(using, now)
    written = Q(enqueued_at__gt=limit) | Q(started_at__gt=limit) | Q(finished_at__gt=limit)
    jobs = Job.objects.using(using).filter(written)
    counts = {
        "job": sum(jobs.filter(pk__in=ids).count() for ids in batched({row.pk for row in rows}, BATCH_SIZE)),
        "limit": Limit.objects.using(using).filter(spent_at__gt=limit).count(),
        "worker": Worker.objects.using(using).filter(seen_at__gt=limit).count(),
    }
    if found := [format_count(count, word) for word, count in counts.items() if count]:
        yield CheckResult(
            check="future-rows",
            severity=Severity.NOTE,
            text=f"The database's clock has gone back. Written in the future: {', '.join(found)}.",
            remedy="Workers correct limits, leases, retries and jobs without a delay. Look for other jobs "
            "that are due too late, such as sleeping or requeued ones, and reschedule them.",
        )
