"""The result of a check: its severity, one line with numbers, and a remedy."""

from dataclasses import dataclass
from enum import StrEnum


class Severity(StrEnum):
    """How bad it is. An error is a broken promise; a warning is something for an operator to look at."""

    OK = "ok"
    UNAVAILABLE = "not available"  # this database, or this user's rights, cannot answer
    NOTE = "note"  # a risk that may have been chosen on purpose
    WARNING = "warning"
    ERROR = "error"


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The answer of one check: ``text`` is one line, ``remedy`` what to do about it, if anything."""

    check: str
    severity: Severity
    text: str
    remedy: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """How much the checks look at, and the thresholds from which they report. Durations are seconds."""

    rows: int = 1000  # of each state
    timeout: float = 5.0  # of each statement
    dead: int = 0  # of each queue
    due_age: float | None = None  # this and the next two: None for the setting THRESHOLDS
    pause_age: float | None = None
    running: float | None = None  # without a timeout or progress
    silent_age: float = 3600.0  # a worker that died longer ago is not reported
    transaction_age: float = 600.0
    history_length: int = 1_000_000  # InnoDB's undo records
    dead_rows: int = 10_000
    dead_share: float = 0.5
    clock: float = 5.0
    notify_share: float = 0.25


class Unavailable(Exception):
    """Raised by a check that this database cannot answer; the message says why."""

    def __init__(self, text: str, remedy: str = "") -> None:
        super().__init__(text)
        self.remedy = remedy


def counted(number: int, one: str, many: str = "", *, most: int | None = None) -> str:
    """Return how many: ``1 job``, ``3 jobs``; ``at least 1,000 jobs`` if that is the ``most`` looked at."""
    word = one if number == 1 else many or f"{one}s"
    return f"{number:,} {word}" if most is None or number <= most else f"at least {most:,} {word}"
