"""The result types of ``why()``, which explains why a job or schedule doesn't run.

The classes must stay in this module, because pickles name it. The texts are in why_messages.py.
"""

from dataclasses import dataclass
from datetime import datetime
from typing import Any
from uuid import UUID

from django_backwave.core.states import JobState


@dataclass(frozen=True, slots=True, kw_only=True)
class Reason:
    """One reason why a job doesn't run. ``code`` and ``values`` are stable; ``text`` and ``remedy`` aren't.

    Attributes:
        code: The reason's identifier, for scripts.
        text: A sentence that explains the reason.
        remedy: A sentence that says what to do.
        act: Whether a person has to do something.
        operation: The remedy's name, which is "requeue", "run_now", "resume", "requeue_parent" or None.
        until: The time that the reason names, such as the end of a lease, in UTC. It may be None.
        values: A dict of details, in which unknown values are None. ``values["seconds"]`` is the time since
            the situation began, or the time left until the job is due.
    """

    code: str
    text: str
    remedy: str
    act: bool
    operation: str | None
    until: datetime | None
    values: dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """Why a job does not run. ``name`` and ``state`` are None if its row was not found or not read.

    Attributes:
        id: The job's UUID.
        database: The alias of its database.
        name: The job name.
        state: Its JobState.
        at: The time of the answer.
        reasons: A tuple of ``Reason``, with the main one first.
    """

    id: UUID
    database: str
    name: str | None
    state: JobState | None
    at: datetime
    reasons: tuple[Reason, ...]

    @property
    def act(self) -> bool:
        """Whether any of the reasons needs a person's intervention."""
        return any(each.act for each in self.reasons)


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleAnswer:
    """Why a schedule is not enqueueing a job now.

    Attributes:
        name: The schedule's name.
        database: The alias of its database.
        at: The time of the answer.
        reasons: A tuple of ``Reason``.
    """

    name: str
    database: str
    at: datetime
    reasons: tuple[Reason, ...]

    @property
    def act(self) -> bool:
        """Whether any of the reasons needs a person's intervention."""
        return any(each.act for each in self.reasons)
