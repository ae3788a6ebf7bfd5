"""Checks for workers of a release that doesn't know a schedule's start and end."""

from collections.abc import Iterator
from datetime import datetime

from django_backwave.features.schedules.decide import BOUNDS_SEPARATOR
from django_backwave.models import Schedule, Worker
from django_backwave.monitoring.doctor.results import CheckResult, Severity, format_count
from django_backwave.store.reads import lookups
from django_backwave.why_messages import join_first_names

_VERSIONS_WITHOUT_BOUNDS = ("0.", "1.0.")


def check_schedule_bounds(*, using: str, now: datetime | None) -> Iterator[CheckResult]:
    """Report the old workers that run schedules, if any schedule has a start or an end."""
    schedulers = [each for each in lookups.live_workers(using=using, now=now) if each.schedules is not None]
    old = [each.name for each in schedulers if each.version.startswith(_VERSIONS_WITHOUT_BOUNDS)]
    if old and (schedule_id := next(_bounded_schedule_ids(schedulers, using), None)):
        yield CheckResult(
            check="schedule-bounds",
            severity=Severity.WARNING,
            text=f"The schedule {schedule_id.partition(':')[2]} has a start or an end, which "
            f"{format_count(len(old), 'live worker')} of a release before 1.1 can't read: "
            f"{join_first_names(old)}.",
            remedy="Upgrade or stop those workers. They delay every such schedule that is stored, and ignore "
            "the start and end of one that is overridden or declared in their code.",
        )


def _bounded_schedule_ids(schedulers: list[Worker], using: str) -> Iterator[str]:
    # Ask the workers too, because an old one overwrites the row of a schedule that it declares.
    for worker in schedulers:
        yield from (id for id in worker.schedules if BOUNDS_SEPARATOR in (worker.rule_of(id) or ""))
    rows = Schedule.objects.using(using).filter(rule__contains=BOUNDS_SEPARATOR)
    yield from rows.order_by("pk").values_list("pk", flat=True)[:1]
