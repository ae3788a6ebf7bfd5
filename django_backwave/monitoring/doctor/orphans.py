"""Checks for events and logs whose job is gone. Such rows are left from the prunes of older releases."""

from collections.abc import Iterator

from django_backwave.features.logs import store as logs
from django_backwave.features.steps.store import events
from django_backwave.monitoring.doctor.results import CheckLimits, CheckResult, Severity, format_count


def check_orphans(limits: CheckLimits, *, using: str) -> Iterator[CheckResult]:
    """Report the events and logs without a job."""
    found = {
        "event": events.orphaned_events(using).filter(fresh=None)[: limits.rows + 1].count(),
        "log": logs.count_orphans_among_oldest(limits.rows + 1, using=using),
    }
    for what, count in found.items():
        if count:
            yield CheckResult(
                check=f"orphaned-{what}s",
                severity=Severity.WARNING,
                text=f"{format_count(count, what, most=limits.rows)} without a job.",
                remedy="An older release has pruned the jobs. Run manage.py backwave_prune to delete these.",
            )
