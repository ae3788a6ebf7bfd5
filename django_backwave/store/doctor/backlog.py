"""Checks for late jobs and schedules, unserved queues and names, old pauses and silent workers."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from datetime import datetime

from django_backwave.core.schedules import Rule
from django_backwave.durations import seconds_between
from django_backwave.models import Pause, Worker
from django_backwave.reasons import WORDINGS, Reason, reason
from django_backwave.store.database import clock
from django_backwave.store.doctor.results import Limits, Result, Severity, Unavailable, counted, listed
from django_backwave.store.doctor.rows import Row
from django_backwave.store.operate.pause import pauses
from django_backwave.store.reads import monitor, why
from django_backwave.store.reads.monitor import SILENCE
from django_backwave.store.reads.schedules import Condition, Survey
from django_backwave.store.reads.status import unserved_queues

#: Silent workers that are looked at.
MOST = 100


def oldest_due(rows: list[Row], *, using: str, now: datetime | None) -> dict[str, float]:
    """Return for how many seconds the oldest due job of each queue has been due, without paused ones."""
    at = clock.read(using, now)
    paused = pauses(using=using)
    ages: dict[str, float] = {}
    for row in rows:
        age = seconds_between(row.due_at, at)
        if age > 0 and row.queue not in paused.queues and row.name not in paused.names:
            ages[row.queue] = max(age, ages.get(row.queue, 0.0))
    return ages


def check_late(ages: dict[str, float], limits: Limits) -> Iterator[Result]:
    """Report queues whose oldest due job has been due for long."""
    late = [queue for queue, age in ages.items() if age > limits.due_age]
    if late:
        worst = max(late, key=lambda queue: ages[queue])
        yield Result(
            check="late-jobs",
            severity=Severity.WARNING,
            text=f"{counted(len(late), 'queue')} with a job due for more than {limits.due_age:g} s: "
            f"{listed(sorted(late))}; the oldest for {ages[worst]:,.0f} s in {worst}.",
            remedy="Start more workers, or raise --max-due-age if this is expected.",
        )


def check_served(
    ages: dict[str, float], limits: Limits, *, using: str, now: datetime | None
) -> Iterator[Result]:
    """Report queues with due jobs that no live worker serves."""
    late = [queue for queue, age in ages.items() if age > limits.unserved]
    unserved = unserved_queues(late, monitor.live_workers(using=using, now=now))
    yield from warning("unserved-queues", [reason("queue-unserved", queue=queue) for queue in unserved])


def check_names(
    rows: list[Row], known: Collection[str] | None, *, using: str, now: datetime | None
) -> Iterator[Result]:
    """Report jobs, ready or running, whose names neither this code nor a live worker knows."""
    if known is None:
        raise Unavailable("the modules that define handlers cannot be imported; run manage.py check")
    workers = monitor.live_workers(using=using, now=now)
    served = {*known, *(name for worker in workers for name in worker.names)}
    unknown = Counter(row.name for row in rows if row.name not in served)
    if unknown:
        names = [f"{name} ({count:,})" for name, count in unknown.most_common()]
        yield Result(
            check="unknown-names",
            severity=Severity.WARNING,
            text=f"{counted(len(unknown), 'job name')} that neither this code nor a live worker defines, "
            f"in {unknown.total():,} of {counted(len(rows), 'job')} looked at: {listed(names)}.",
            remedy=str(WORDINGS["name-unknown"].remedy),
        )


def check_pauses(limits: Limits, *, using: str, now: datetime | None) -> Iterator[Result]:
    """Report what has been paused for so long that it may have been forgotten."""
    at = clock.read(using, now)
    old = Pause.objects.using(using).filter(at__lte=clock.after(at, -limits.pause_age)).order_by("at")
    yield from warning("pauses", [why.paused(pause, at) for pause in old.readable()[: why.MOST_NAMED + 1]])


def check_schedules(declared: Mapping[str, Rule], *, using: str, now: datetime | None) -> Iterator[Result]:
    """Report schedules that are late or fail, and those that no worker has seen or can enqueue."""
    reasons = []
    for status in Survey(declared, using=using, now=now).most_urgent():
        if status.condition in (Condition.LATE, Condition.FAILING):
            reasons.append(status.lateness())
        elif status.condition in (Condition.UNSEEN, Condition.UNKNOWN_JOB) and not status.served:
            reasons.append(status.unserved())
        if status.other_times:
            reasons.append(status.dispute())
    yield from warning("schedules", reasons)


def warning(check: str, reasons: list[Reason]) -> Iterator[Result]:
    """Report facts in the sentences that ``why()`` has for them."""
    if named := reasons[: why.MOST_NAMED]:
        more = " backwave_status lists the others." if named != reasons else ""
        text = " ".join(each.text for each in named) + more
        remedy = " ".join(dict.fromkeys(each.remedy for each in named))
        yield Result(check=check, severity=Severity.WARNING, text=text, remedy=remedy)


def check_silent(limits: Limits, *, using: str, now: datetime | None) -> Iterator[Result]:
    """Report workers that lately fell silent and have not ended cleanly."""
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
