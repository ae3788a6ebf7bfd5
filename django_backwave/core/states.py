"""The states of a job, the outcomes of an attempt, and the table of legal state transitions."""

from enum import IntEnum, StrEnum


class JobState(IntEnum):
    """The state of a job. The numbers are stored in rows, and never change."""

    #: Waits for other jobs to finish, for its turn in a sequence, or in the lane of a limit.
    WAITING = 0
    #: Can be claimed as soon as it is due.
    READY = 1
    #: A worker has claimed it, and holds its lease.
    RUNNING = 2
    #: The handler has returned.
    SUCCEEDED = 3
    #: Was cancelled or discarded, or has expired.
    CANCELLED = 4
    #: Has failed, and will not be retried.
    DEAD_LETTERED = 5
    #: Was unroutable for longer than the grace period.
    QUARANTINED = 6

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

#: The states of jobs that have yet to run, and that no worker has claimed.
PENDING = frozenset({JobState.WAITING, JobState.READY})
UNFINISHED = PENDING | {JobState.RUNNING}

#: The states of dead letters. A job that enters one enqueues its follow-up job (its *reaction*), if any.
GIVEN_UP = frozenset({JobState.DEAD_LETTERED, JobState.QUARANTINED})

#: The terminal states from which a job can be requeued.
REQUEUEABLE = frozenset({JobState.DEAD_LETTERED, JobState.QUARANTINED, JobState.CANCELLED})

#: Every legal transition. The tests and the simulator check every store function against this table.
TRANSITIONS: dict[JobState, frozenset[JobState]] = {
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
    ABANDONED = "abandoned"  # the lease ran out; written by the sweep, never reported by the job's worker


#: Outcomes that count against ``max_attempts`` (G6).
FAILURES = frozenset({AttemptOutcome.FAILED, AttemptOutcome.TIMED_OUT, AttemptOutcome.ABANDONED})
