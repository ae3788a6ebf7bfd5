"""Checks for rows that were written while the database's clock was ahead."""

from collections.abc import Iterator
from datetime import datetime
from itertools import batched

from django.db.models import Q

from django_backwave.models import Job, Limit, Worker
from django_backwave.monitoring.doctor_checks.results import Result, Severity, counted
from django_backwave.monitoring.doctor_checks.rows import SLICE, Row
from django_backwave.store.maintenance.clock_rewind import horizon


def check_future(rows: list[Row], *, using: str, now: datetime | None) -> Iterator[Result]:
    """Report the sampled jobs, the limits and the workers that have timestamps in the future."""
    limit = horizon(using, now)
    written = Q(enqueued_at__gt=limit) | Q(started_at__gt=limit) | Q(finished_at__gt=limit)
    jobs = Job.objects.using(using).filter(written)
    counts = {
        "job": sum(jobs.filter(pk__in=ids).count() for ids in batched({row.pk for row in rows}, SLICE)),
        "limit": Limit.objects.using(using).filter(spent_at__gt=limit).count(),
        "worker": Worker.objects.using(using).filter(seen_at__gt=limit).count(),
    }
    if found := [counted(count, word) for word, count in counts.items() if count]:
        yield Result(
            check="future-rows",
            severity=Severity.NOTE,
            text=f"The database's clock has gone back. Written in the future: {', '.join(found)}.",
            remedy="Workers correct limits, leases, retries and jobs without a delay. Look for other jobs "
            "that are due too late, such as sleeping or requeued ones, and reschedule them.",
        )
