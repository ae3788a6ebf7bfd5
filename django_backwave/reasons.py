"""The result types of ``why()``, which explains why a job or schedule doesn't run.

The classes must stay in this module, because pickles name it. The texts are in base/why_messages.py.
"""

from dataclasses import dataclass
from datetime import datetime
from typing import Any
from uuid import UUID

from django_backwave.core.states import JobState


@dataclass(frozen=True, slots=True, kw_only=True)
class Reason:
    """One reason why a job doesn't run. ``code`` and ``values`` are stable; ``text`` and ``remedy`` aren't.

    ``values["seconds"]`` is the time since the situation began, or the time left until the job is due.
    Unknown values are None. ``until`` is in UTC.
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
    """Why a job does not run. ``name`` and ``state`` are None if its row was not found or not read."""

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
    """Why a schedule is not enqueueing a job now."""

    name: str
    database: str
    at: datetime
    reasons: tuple[Reason, ...]

    @property
    def act(self) -> bool:
        """Whether any of the reasons needs a person's intervention."""
        return any(each.act for each in self.reasons)
