"""Defines how the tally groups attempts, and how run times map to histogram buckets."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from enum import IntEnum
from typing import NamedTuple

from django_backwave.core.bounds import NAME_LENGTH
from django_backwave.core.celery import displayed_error_class
from django_backwave.core.outcome import Decision, short_class_name
from django_backwave.core.states import AttemptOutcome

#: The error name under which abandoned attempts are counted, since they have no exception.
ABANDONED = "AttemptAbandoned"

#: The most queues, job names, and errors per job name that get their own rows. The rest count as ``OTHER``.
MAX_QUEUES = 200
MAX_NAMES = 500
MAX_ERRORS = 100
OTHER = "(other)"

#: The outcomes under which duplicate broker messages are counted: with the same content as the original
#: message, or with different content.
SAME = "same"
DIFFERENT = "different"

#: The histogram bucket for attempts whose run time is unknown.
UNTIMED = -1


class Span(IntEnum):
    """The period that a row of attempt counts covers.

    New counts are written as FRESH rows, and later rolled up into EVER, MINUTE and HOUR. So a reader must add
    the FRESH rows to the rows of the span that it wants.
    """

    COPIES = -3  # not attempts, but the all-time count of a broker queue's skipped duplicate messages
    LOCK = -2  # a row that holds no counts; writers lock it to exclude each other
    FRESH = -1  # a minute's counts that have not been added to the EVER, MINUTE and HOUR rows yet
    EVER = 0
    MINUTE = 1
    HOUR = 60


#: How many minutes the per-minute and the per-hour rows are kept.
RETENTION_MINUTES = {Span.MINUTE: 3 * 60, Span.HOUR: 30 * 24 * 60}


class TallyKey(NamedTuple):
    """Identifies attempts that are counted together. Attempts in bucket n ran for under 2 ** n ms."""

    minute: int
    name: str
    queue: str
    outcome: str
    error: str = ""
    bucket: int = UNTIMED

    def rolled_up_to(self, span: Span) -> "TallyKey":
        """Return this key rolled up to a span. Hourly rows are kept for long, so they have less detail."""
        if span is Span.HOUR:
            return self._replace(minute=hour_of(self.minute), queue="", bucket=UNTIMED)
        return self._replace(minute=0) if span is Span.EVER else self


#: For each key: the number of attempts, the seconds that they ran, and the seconds from due to claimed.
type Sums = dict[TallyKey, list[float]]


def sum_by_key[Key](pairs: Iterable[tuple[Key, Sequence[float]]]) -> dict[Key, list[float]]:
    """Add up the numbers of equal keys."""
    sums: dict[Key, list[float]] = {}
    for key, numbers in pairs:
        sums[key] = [a + b for a, b in zip(sums[key], numbers, strict=True)] if key in sums else [*numbers]
    return sums


def limit_cardinality(sums: Sums, known: Iterable[tuple[str, str, str]]) -> Sums:
    """Count job names, queues and errors beyond their maximum numbers as ``OTHER``, to bound the table.

    ``known``: the (name, queue, error) of existing rows, which are admitted first.
    """
    names, queues = {OTHER}, {OTHER}
    errors: defaultdict[str, set[str]] = defaultdict(lambda: {OTHER})

    def admit(name: str, queue: str, error: str) -> tuple[str, str, str]:
        name = _value_or_other_if_full(name, names, MAX_NAMES)
        return (
            name,
            _value_or_other_if_full(queue, queues, MAX_QUEUES),
            error and _value_or_other_if_full(error, errors[name], MAX_ERRORS),
        )

    def renamed(key: TallyKey) -> TallyKey:
        name, queue, error = admit(key.name, key.queue, key.error)
        return TallyKey(key.minute, name, queue, key.outcome, error, key.bucket)

    for row in known:
        admit(*row)
    return sum_by_key((renamed(key), numbers) for key, numbers in sums.items())


def _value_or_other_if_full(value: str, admitted: set[str], max_values: int) -> str:
    if len(admitted) <= max_values:
        admitted.add(value)
    return value if value in admitted else OTHER


def error_class_of(decision: Decision) -> str:
    """Return the short name of the error class to count for an attempt's outcome; empty without an error."""
    if decision.outcome is AttemptOutcome.ABANDONED:
        return ABANDONED
    error = decision.error
    return (
        short_class_name(displayed_error_class(error.class_path, error.message))[:NAME_LENGTH]
        if error
        else ""
    )


def minute_of(at: datetime) -> int:
    """Return the minutes since 1970."""
    return int(at.timestamp() // 60)


def hour_of(minute: int) -> int:
    """Return the first minute of the hour that contains this minute."""
    return minute - minute % 60


def start_of_minute(minute: int) -> datetime:
    """Return the timestamp at which a minute begins."""
    return datetime.fromtimestamp(minute * 60, UTC)


def bucket_upper_bound(bucket: int) -> float:
    """Return the upper bound of a bucket's run times, in seconds."""
    return 2.0**bucket / 1000


def percentile(counts: Mapping[int, float], share: float) -> float | None:
    """Return the upper bound of the bucket that contains the percentile ``share`` (from 0 to 1)."""
    missing = sum(counts.values()) * share
    for bucket in sorted(counts):
        missing -= counts[bucket]
        if missing <= 0:
            return bucket_upper_bound(bucket)
    return None
