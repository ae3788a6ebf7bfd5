"""The result of a check: its severity, one line with numbers, and a remedy."""

from dataclasses import dataclass
from enum import StrEnum


class Severity(StrEnum):
    """The severity of a result. An error is a violated invariant; a warning needs an operator's attention."""

    OK = "ok"
    UNAVAILABLE = "not available"  # the database doesn't support the check, or the user lacks a privilege
    NOTE = "note"  # a risk that may have been chosen on purpose
    WARNING = "warning"
    ERROR = "error"


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckResult:
    """The result of one check. ``text`` is one line, and ``remedy`` optionally says what to do."""

    check: str
    severity: Severity
    text: str
    remedy: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckLimits:
    """How many rows the checks read, and the thresholds at which they report. Durations are in seconds."""

    rows: int = 1000  # the number of jobs that are sampled in each state
    timeout: float = 5.0  # the timeout of each SQL statement
    dead: int = 0  # the number of dead letters that a queue may have without a warning
    due_age: float | None = None  # for this and the next two fields, None means the setting THRESHOLDS
    pause_age: float | None = None
    running: float | None = None  # how long a job without a timeout may run without reporting progress
    silent_age: float = 3600.0  # a worker that died longer ago than this is not reported
    transaction_age: float = 600.0
    history_length: int = 1_000_000  # the number of unpurged undo records that InnoDB may have
    dead_rows: int = 10_000
    dead_share: float = 0.5
    clock: float = 5.0
    notify_share: float = 0.25


class Unavailable(Exception):
    """Raised by a check that can't run on this database. The message says why."""

    def __init__(self, text: str, remedy: str = "") -> None:
        super().__init__(text)
        self.remedy = remedy


def format_count(number: int, singular: str, plural: str = "", *, limit: int | None = None) -> str:
    """Format a count, as in ``1 job`` or ``3 jobs``. Above ``limit`` it gives ``at least 1,000 jobs``."""
    word = singular if number == 1 else plural or f"{singular}s"
    return f"{number:,} {word}" if limit is None or number <= limit else f"at least {limit:,} {word}"
