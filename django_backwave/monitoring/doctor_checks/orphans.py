"""Checks for orphaned rows, left when an older release that doesn't know their table prunes their jobs."""

from collections.abc import Iterator

from django_backwave.features.logs import store as logs
from django_backwave.features.steps.store import events
from django_backwave.monitoring.doctor_checks.results import Limits, Result, Severity, counted


def check_orphans(limits: Limits, *, using: str) -> Iterator[Result]:
    """Report the events and logs without a job."""
    found = {
        "event": events.without_job(using).filter(fresh=None)[: limits.rows + 1].count(),
        "log": logs.among_oldest_without_job(limits.rows + 1, using=using),
    }
    for what, count in found.items():
        if count:
            yield Result(
                check=f"orphaned-{what}s",
                severity=Severity.WARNING,
                text=f"{counted(count, what, most=limits.rows)} without a job.",
                remedy="An older release has pruned the jobs. Run manage.py backwave_prune to delete these.",
            )
