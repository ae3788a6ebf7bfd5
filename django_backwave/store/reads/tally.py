"""Reads the stored counts of attempts (the tally).

Each sum reads new and rolled-up rows in one statement, so a concurrent roll-up can't count anything twice.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from django.db.models import F, Q, QuerySet, Sum
from django.db.models.lookups import In

from django_backwave.core.states import AttemptOutcome
from django_backwave.core.tally import DIFFERENT, RETENTION_MINUTES, SAME, UNTIMED, Span, hour_of
from django_backwave.models import Tally

#: Groups failures by the job's name and the short name of the error's class.
type FailureGroup = tuple[str, str]

#: The most minutes that one statement of ``totals_over_time()`` covers, so that it ends within its timeout.
MINUTES_PER_STATEMENT = 7 * 24 * 60

_DONE, _FAILED = Q(outcome=AttemptOutcome.SUCCEEDED.value), ~Q(error="")


def recent_period(span: Span, count: int, minute: int) -> range:
    """Return the starts of the last ``count`` minutes or hours, up to and including the current one."""
    return range(minute - minute % span - (count - 1) * span, minute + 1, span)


class Scope(NamedTuple):
    """Limits a read to some job names, or to a queue. Only periods of minutes can be limited to a queue."""

    names: frozenset[str] | None = None
    queue: str | None = None


ALL_ATTEMPTS = Scope()


def _all_time_rows(using: str) -> QuerySet[Tally]:
    return Tally.objects.using(using).filter(span__in=(Span.FRESH, Span.EVER))


def _rows_in_period(period: range, using: str, scope: Scope = ALL_ATTEMPTS) -> QuerySet[Tally]:
    rows = Tally.objects.using(using).filter(minute__gte=period.start, minute__lt=period.stop)
    spans = (Span.FRESH, period.step)
    if scope.queue is not None:
        rows = rows.filter(queue=scope.queue)
    if scope.names is None:
        return rows.filter(span__in=spans)
    # The only index with the name begins with the error, so list the errors. Adding 0 to the span keeps the
    # database from using the other index, with which it would read the rows of all jobs.
    errors = _all_time_rows(using).filter(name__in=scope.names).values_list("error", flat=True).distinct()
    rows = rows.filter(name__in=scope.names, error__in=list(errors))
    return rows.filter(In(F("span") + 0, spans))


def has_more_rows_than(limit: int, period: range, *, using: str) -> bool:
    """Whether the period has more than ``limit`` rows."""
    return _rows_in_period(period, using)[limit:].exists()


def counted_values(column: Literal["name", "queue"], *, using: str) -> set[str]:
    """Return the job names or the queues that have ever had an attempt."""
    return set(_all_time_rows(using).values_list(column, flat=True).distinct())


class Totals(NamedTuple):
    """The numbers of successes and failures, and the seconds that the successes ran and waited.

    The times leave out failures, because hourly rows mix them with failed steps, which have no times.
    """

    done: int = 0
    failed: int = 0
    run_seconds: float = 0.0
    wait_seconds: float = 0.0

    @classmethod
    def sum(cls, parts: Iterable[Iterable[Any]]) -> "Totals":
        """Add up the totals of several periods."""
        return cls(*map(sum, zip(*parts, strict=True)))

    @property
    def mean_run_time(self) -> float | None:
        """The seconds that a success ran on average, or None without successes."""
        return self.run_seconds / self.done if self.done else None

    @property
    def mean_wait(self) -> float | None:
        """The seconds from due to claimed that a success waited on average, or None without successes."""
        return self.wait_seconds / self.done if self.done else None


def totals_over_time(period: range, scope: Scope = ALL_ATTEMPTS, *, using: str) -> list[Totals]:
    """Return the totals of each minute or hour of the period."""
    sums = {
        "done": Sum("count", filter=_DONE, default=0),
        "failed": Sum("count", filter=_FAILED, default=0),
        "run_seconds": Sum("seconds", filter=_DONE, default=0),
        "wait_seconds": Sum("waited", filter=_DONE, default=0),
    }
    totals = [Totals()] * len(period)
    for start in range(period.start, period.stop, MINUTES_PER_STATEMENT):
        part = range(start, min(start + MINUTES_PER_STATEMENT, period.stop), period.step)
        for minute, *numbers in _rows_in_period(part, using, scope).values_list("minute").annotate(**sums):
            step = (minute - period.start) // period.step
            totals[step] = Totals.sum([totals[step], numbers])
    return totals


@dataclass(slots=True)
class RunStats:
    """The number of successes, and the total and histogram of run times."""

    done: int = 0
    seconds: float = 0.0
    buckets: Counter[int] = field(default_factory=Counter)


def stats_by_queue(period: range, *, using: str) -> defaultdict[str, RunStats]:
    """Return each queue's successes and run times in a period of minutes."""
    found: defaultdict[str, RunStats] = defaultdict(RunStats)
    rows = _rows_in_period(period, using).exclude(bucket=UNTIMED).values_list("queue", "bucket")
    for queue, bucket, count, done, seconds in rows.annotate(
        all=Sum("count"), done=Sum("count", filter=_DONE, default=0), time=Sum("seconds")
    ):
        found[queue].done += done
        found[queue].seconds += seconds
        found[queue].buckets[bucket] = count
    return found


@dataclass(slots=True)
class AttemptStats:
    """The attempts of one job name: their number, their errors, and in ``work`` the successful runs.

    Snoozed attempts are not counted, because they would make the failure rate look lower than it is.
    """

    count: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    work: RunStats = field(default_factory=RunStats)


def stats_by_name(
    period: range, scope: Scope = ALL_ATTEMPTS, *, using: str
) -> defaultdict[str, AttemptStats]:
    """Return the attempts of each job name."""
    found: defaultdict[str, AttemptStats] = defaultdict(AttemptStats)
    rows = _rows_in_period(period, using, scope).exclude(outcome=AttemptOutcome.SNOOZED.value)
    groups = rows.values_list("name", "outcome", "error", "bucket")
    for name, outcome, error, bucket, count, seconds in groups.annotate(Sum("count"), Sum("seconds")):
        name_stats = found[name]
        name_stats.count += count
        if error:
            name_stats.errors[error] += count
        elif outcome == AttemptOutcome.SUCCEEDED:
            name_stats.work.done += count
            name_stats.work.seconds += seconds
            name_stats.work.buckets[bucket] += count
    return found


def mean_run_times(names: Collection[str], *, using: str) -> dict[str, float]:
    """Return the seconds that a success of each of these job names has taken on average."""
    rows = _all_time_rows(using).filter(_DONE, name__in=names)
    sums = rows.values_list("name").annotate(Sum("seconds"), Sum("count"))
    return {name: seconds / float(count) for name, seconds, count in sums if count}


def failures_by_group(period: range, *, using: str) -> dict[FailureGroup, tuple[int, int]]:
    """Map each (job name, error class) to its number of failures and the job name's total attempts."""
    names = stats_by_name(period, using=using).items()
    return {
        (name, error): (count, stats.count) for name, stats in names for error, count in stats.errors.items()
    }


def queues_with_failures(group: FailureGroup, period: range, *, using: str) -> list[str]:
    """Return the queues in which a job name failed with an error class, those with most failures first."""
    rows = _rows_in_period(period, using).filter(name=group[0], error=group[1]).values_list("queue")
    return [queue for queue, _ in rows.annotate(all=Sum("count")).order_by("-all")]


def failure_history(group: FailureGroup, minute: int, *, using: str) -> tuple[list[int], int | None]:
    """Return the hourly failures of a (job name, error class) in the last 24 hours, and when they began.

    The beginning is the minute of the first failure after the last full hour without one.
    """
    rows = Tally.objects.using(using).filter(name=group[0], error=group[1])
    day, exact_from = (
        recent_period(Span.HOUR, 24, minute),
        hour_of(minute - RETENTION_MINUTES[Span.MINUTE] + 60),
    )
    hours: Counter[int] = Counter()
    intervals = []
    recent = rows.filter(minute__range=(day.start, minute))
    for span, start, count in recent.values_list("span", "minute").annotate(Sum("count")):
        if span in (Span.FRESH, Span.HOUR):
            hours[hour_of(start)] += count
        if span in (Span.FRESH, Span.HOUR if start < exact_from else Span.MINUTE):
            intervals.append((start, start + max(1, span)))
    began = _start_of_latest_failures(intervals)
    if began is None or began < day.start + 60:  # the failures may have begun before the last 24 hours
        # Filter by span in Python. With that condition in SQL, SQLite would read the hourly rows of all jobs.
        older, spans = rows.filter(minute__lt=day.start).distinct(), (Span.FRESH, Span.HOUR)
        found = older.values_list("minute", "span")
        intervals += ((start, start + max(1, span)) for start, span in found if span in spans)
        began = _start_of_latest_failures(intervals)
    return [hours[hour] for hour in day], began


def _start_of_latest_failures(intervals: Iterable[tuple[int, int]]) -> int | None:
    began, last_end = None, 0
    for start, end in sorted(intervals):
        if start - last_end >= 60:
            began = start
        last_end = max(last_end, end)
    return began


def all_time_totals(*, using: str) -> list[Any]:
    """Return the all-time count, run time and wait for each queue, name, outcome and bucket."""
    groups = _all_time_rows(using).values_list("queue", "name", "outcome", "bucket")
    return list(groups.annotate(Sum("count"), Sum("seconds"), Sum("waited")))


def duplicate_message_counts(*, using: str) -> dict[str, dict[str, int]]:
    """Return how many duplicate messages each broker queue has ever skipped, by same or different content."""
    rows = Tally.objects.using(using).filter(span=Span.COPIES).order_by("name")
    found: dict[str, dict[str, int]] = {}
    for queue, content, count in rows.values_list("name", "outcome", "count"):
        found.setdefault(queue, {SAME: 0, DIFFERENT: 0})[content] = count
    return found
