"""What the tally counts together, and how a run time becomes a bucket."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from enum import IntEnum
from typing import NamedTuple

from django_backwave.core.bounds import NAME_LENGTH
from django_backwave.core.celery import error_path
from django_backwave.core.outcome import Decision, short_class
from django_backwave.core.states import AttemptOutcome

#: The error of an attempt whose lease lapsed.
ABANDONED = "AttemptAbandoned"

#: The most queues, job names, and errors of one name that get rows. The rest is counted as ``OTHER``.
MOST_QUEUES, MOST_NAMES, MOST_ERRORS = 200, 500, 100
OTHER = "(other)"

#: The outcomes of copies: whether their content is that of the first message.
SAME, DIFFERENT = "same", "different"

#: The bucket of attempts whose run time nobody knows.
UNTIMED = -1


class Span(IntEnum):
    """The time that a row covers. Readers add the FRESH rows to those of the span that they want."""

    COPIES = -3  # for ever, and not of attempts: the messages of a broker queue that were left out
    LOCK = -2  # the row that writers lock; it counts nothing
    FRESH = -1  # a minute that has not been added to the three below yet
    EVER = 0
    MINUTE = 1
    HOUR = 60


#: The minutes for which rows are kept.
KEPT = {Span.MINUTE: 3 * 60, Span.HOUR: 30 * 24 * 60}


class Kind(NamedTuple):
    """Attempts that are counted together. Those of bucket n ran for less than 2 ** n milliseconds."""

    minute: int
    name: str
    queue: str
    outcome: str
    error: str = ""
    bucket: int = UNTIMED

    def within(self, span: Span) -> "Kind":
        """Return the kind that includes this one. Hours are kept for long, so they keep less detail."""
        if span is Span.HOUR:
            return self._replace(minute=hour_of(self.minute), queue="", bucket=UNTIMED)
        return self._replace(minute=0) if span is Span.EVER else self


#: For each kind: the attempts, the seconds that they ran, and the seconds from due to claimed.
type Sums = dict[Kind, list[float]]


def summed[Key](parts: Iterable[tuple[Key, Sequence[float]]]) -> dict[Key, list[float]]:
    """Add up the numbers of equal keys."""
    sums: dict[Key, list[float]] = {}
    for key, numbers in parts:
        sums[key] = [a + b for a, b in zip(sums[key], numbers, strict=True)] if key in sums else [*numbers]
    return sums


def bounded(sums: Sums, known: Iterable[tuple[str, str, str]]) -> Sums:
    """Rename what exceeds the bounds. ``known`` has the names, queues and errors that have rows."""
    names, queues = {OTHER}, {OTHER}
    errors: defaultdict[str, set[str]] = defaultdict(lambda: {OTHER})

    def admit(name: str, queue: str, error: str) -> tuple[str, str, str]:
        name = _admitted(name, names, MOST_NAMES)
        return (
            name,
            _admitted(queue, queues, MOST_QUEUES),
            error and _admitted(error, errors[name], MOST_ERRORS),
        )

    def renamed(kind: Kind) -> Kind:
        name, queue, error = admit(kind.name, kind.queue, kind.error)
        return Kind(kind.minute, name, queue, kind.outcome, error, kind.bucket)

    for row in known:
        admit(*row)
    return summed((renamed(kind), numbers) for kind, numbers in sums.items())


def _admitted(word: str, words: set[str], most: int) -> str:
    if len(words) <= most:
        words.add(word)
    return word if word in words else OTHER


def error_in(decision: Decision) -> str:
    """Return the short error class that a decision records; empty unless it is a failure."""
    if decision.outcome is AttemptOutcome.ABANDONED:
        return ABANDONED
    error = decision.error
    return short_class(error_path(error.class_path, error.message))[:NAME_LENGTH] if error else ""


def minute_of(at: datetime) -> int:
    """Return the minutes since 1970."""
    return int(at.timestamp() // 60)


def hour_of(minute: int) -> int:
    """Return the first minute of that hour."""
    return minute - minute % 60


def start_of(minute: int) -> datetime:
    """Return the instant at which a minute begins."""
    return datetime.fromtimestamp(minute * 60, UTC)


def upper_bound(bucket: int) -> float:
    """Return the seconds below which a bucket's run times lie."""
    return 2.0**bucket / 1000


def percentile(counts: Mapping[int, float], share: float) -> float | None:
    """Return the upper bound of the bucket in which a share of the attempts is reached."""
    missing = sum(counts.values()) * share
    for bucket in sorted(counts):
        missing -= counts[bucket]
        if missing <= 0:
            return upper_bound(bucket)
    return None
