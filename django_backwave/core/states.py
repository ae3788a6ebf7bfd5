"""The states of a job, the outcomes of an attempt, and the one table of legal moves."""

from enum import IntEnum, StrEnum


class JobState(IntEnum):
    """The state of a job. The numbers are stored in rows, and never change."""

    WAITING = 0  # for other jobs to finish, or in the lane of a limit
    READY = 1  # to be claimed as soon as it is due
    RUNNING = 2  # claimed: a worker holds its lease
    SUCCEEDED = 3
    CANCELLED = 4
    DEAD_LETTERED = 5  # its failures are used up
    QUARANTINED = 6  # no worker could route it for longer than the grace

    @property
    def label(self) -> str:
        """The state in lower-case words, as logs and the admin show it."""
        return self.name.lower().replace("_", "-")

    @property
    def is_terminal(self) -> bool:
        """Whether only an operator can move the job again."""
        return self in TERMINAL


#: The stored numbers, for SQL.
WAITING, READY, RUNNING = JobState.WAITING.value, JobState.READY.value, JobState.RUNNING.value
SUCCEEDED, CANCELLED = JobState.SUCCEEDED.value, JobState.CANCELLED.value

TERMINAL = frozenset({JobState.SUCCEEDED, JobState.CANCELLED, JobState.DEAD_LETTERED, JobState.QUARANTINED})

#: Not claimed by anybody, and to run.
PENDING = frozenset({JobState.WAITING, JobState.READY})
UNFINISHED = PENDING | {JobState.RUNNING}

#: Terminal states that get a reaction, and that a discard may leave.
GIVEN_UP = frozenset({JobState.DEAD_LETTERED, JobState.QUARANTINED})

#: Terminal states that a requeue may leave.
REQUEUEABLE = frozenset({JobState.DEAD_LETTERED, JobState.QUARANTINED, JobState.CANCELLED})

#: Every legal move. The tests and the simulator check every store function against this table.
MOVES: dict[JobState, frozenset[JobState]] = {
    JobState.WAITING: frozenset({JobState.READY, JobState.RUNNING, JobState.CANCELLED}),
    JobState.READY: frozenset({JobState.WAITING, JobState.RUNNING, JobState.CANCELLED}),
    JobState.RUNNING: PENDING | TERMINAL,
    JobState.SUCCEEDED: frozenset(),
    JobState.CANCELLED: PENDING,
    JobState.DEAD_LETTERED: PENDING | {JobState.CANCELLED},
    JobState.QUARANTINED: PENDING | {JobState.CANCELLED},
}


class ReadyPhase(StrEnum):
    """What a READY job waits for. It is never stored, because it changes as time passes."""

    DUE = "due"
    RETRYING = "retrying"
    SCHEDULED = "scheduled"


class AttemptOutcome(StrEnum):
    """How an attempt ended, as its row in the history says."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    RELEASED = "released"
    SNOOZED = "snoozed"
    TIMED_OUT = "timed_out"
    UNROUTABLE = "unroutable"
    ABANDONED = "abandoned"  # its lease lapsed; written by the sweep, never by the attempt


#: Outcomes that count against ``max_attempts`` (G6).
FAILURES = frozenset({AttemptOutcome.FAILED, AttemptOutcome.TIMED_OUT, AttemptOutcome.ABANDONED})
