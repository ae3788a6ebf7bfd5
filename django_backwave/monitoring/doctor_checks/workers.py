"""Checks for undefined job names, for workers that stopped reporting, and for workers behind a pooler."""

from collections import Counter
from collections.abc import Collection, Iterator
from datetime import datetime

from django_backwave.base.why_messages import WORDINGS, listed
from django_backwave.models import Worker
from django_backwave.monitoring.doctor_checks.results import Limits, Result, Severity, Unavailable, counted
from django_backwave.monitoring.doctor_checks.rows import Row
from django_backwave.store.database import clock
from django_backwave.store.reads import lookups
from django_backwave.store.reads.lookups import SILENCE

#: The maximum number of silent workers that are counted.
MOST = 100


def check_names(
    rows: list[Row], known: Collection[str] | None, *, using: str, now: datetime | None
) -> Iterator[Result]:
    """Report jobs, ready or running, whose names neither this code nor a live worker knows."""
    if known is None:
        raise Unavailable("the modules that define handlers cannot be imported; run manage.py check")
    workers = lookups.live_workers(using=using, now=now)
    served = {*known, *(name for worker in workers for name in worker.names)}
    unknown = Counter(row.name for row in rows if row.name not in served)
    if unknown:
        names = [f"{name} ({count:,})" for name, count in unknown.most_common()]
        yield Result(
            check="unknown-names",
            severity=Severity.WARNING,
            text=f"{counted(len(unknown), 'job name')} that neither this code nor a live worker defines, "
            f"in {unknown.total():,} of {counted(len(rows), 'job')} checked: {listed(names)}.",
            remedy=str(WORDINGS["name-unknown"].remedy),
        )


def check_silent(limits: Limits, *, using: str, now: datetime | None) -> Iterator[Result]:
    """Report workers that recently stopped reporting without a clean exit."""
    at = clock.read(using, now)
    lately = (clock.after(at, -limits.silent_age), clock.after(at, -SILENCE))
    rows = Worker.objects.using(using).filter(seen_at__range=lately).order_by("-seen_at")
    names = list(rows.values_list("name", flat=True)[: MOST + 1])
    if names:
        yield Result(
            check="silent-workers",
            severity=Severity.WARNING,
            text=f"{counted(len(names), 'worker', most=MOST)} not seen for more than {SILENCE:g} s: "
            f"{listed(names)}.",
            remedy="Find out why they died or can't reach the database. This warning disappears after an "
            "hour.",
        )


def check_pooler(*, using: str, now: datetime | None) -> Iterator[Result]:
    """Advise a direct connection for the workers that connect through a pooler such as PgBouncer."""
    pooled = [each for each in lookups.live_workers(using=using, now=now) if each.is_pooled]
    if pooled:
        yield Result(
            check="pooler",
            severity=Severity.NOTE,
            text=f"A connection pooler is in front of {counted(len(pooled), 'worker')}, such as "
            f"{pooled[0].name}. In transaction mode, jobs that wait for a frozen worker's locks can fill the "
            "pool, and then no worker behind it can free them.",
            remedy="Start the workers with --database and a second alias that connects directly to the same "
            "database.",
        )
