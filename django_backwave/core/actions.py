"""The results of operators' actions."""

from enum import Enum
from typing import NamedTuple
from uuid import UUID


class CancelResult(Enum):
    """The result of a cancel."""

    CANCELLED = "cancelled"  # it had not been claimed: it never runs
    ASKED_TO_STOP = "asked to stop"  # it runs; its handler learns of it at the next heartbeat
    ALREADY_FINISHED = "already finished"  # nothing was changed


class RequeueResult(Enum):
    """The result of a requeue."""

    REQUEUED = "requeued"
    NOT_REQUEUEABLE = "not requeueable"  # it is not finished, or it succeeded: nothing was changed
    KEY_BUSY = "key busy"  # another generation of its key is unfinished: nothing was changed
    SUPERSEDED = "superseded"  # a later enqueue has made a new job for its work: nothing was changed
    DISCARDED = "discarded"  # only in the admin, whose user may not have seen that: nothing was changed
    OUTDATED = (
        "outdated"  # likewise, or for a cancelled child: its key has a newer job, and nothing was changed
    )


class DiscardResult(Enum):
    """The result of a discard."""

    DISCARDED = "discarded"  # it is cancelled now
    NOT_DISCARDABLE = "not discardable"  # it is neither dead-lettered nor quarantined: nothing was changed


class RunAgainResult(Enum):
    """The result of "run again"."""

    ENQUEUED = "enqueued"  # the same work is the next generation of its key
    NO_KEY = "no key"  # it has no key, and so there are no generations: nothing was changed
    KEY_BUSY = "key busy"  # a generation of its key is unfinished: nothing was changed
    KEY_TAKEN = "key taken"  # its key belongs to jobs of another name by now: nothing was changed
    PARENT_GONE = "parent gone"  # no longer returned, but programs and pickles of 0.5 may name it


class RunAgain(NamedTuple):
    """The result of "run again", with the new generation or the one in the way."""

    result: RunAgainResult
    job_id: UUID | None = None
    generation: int | None = None


class RescheduleResult(Enum):
    """The result of a reschedule or of "run now"."""

    RESCHEDULED = "rescheduled"
    RUNNING = "running"  # it had been claimed: nothing was changed
    ALREADY_FINISHED = "already finished"  # nothing was changed


class ChangeResult(Enum):
    """The result of changing a job's priority or queue."""

    CHANGED = "changed"
    RUNNING = "running"  # it had been claimed: nothing was changed
    ALREADY_FINISHED = "already finished"  # nothing was changed
    KEYED = "keyed"  # it has a key, which names work of its queue: its queue stays, and nothing was changed


class SendResult(Enum):
    """The result of sending an event in the admin."""

    SENT = "sent"
    NOT_AWAITED = "not awaited"  # the job doesn't wait for it, or has one already: nothing was changed


class PauseResult(Enum):
    """The result of a pause."""

    PAUSED = "paused"
    ALREADY_PAUSED = "already paused"  # nothing was changed


class ResumeResult(Enum):
    """The result of a resume."""

    RESUMED = "resumed"
    NOT_PAUSED = "not paused"  # nothing was changed
