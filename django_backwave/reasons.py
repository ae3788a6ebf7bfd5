"""What ``why()`` answers. Pickles name this path. ``base/why_messages.py`` has the sentences."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any
from uuid import UUID

from django_backwave.core.states import JobState


@dataclass(frozen=True, slots=True, kw_only=True)
class Reason:
    """One cause. ``code`` and ``values`` are stable; ``text`` and ``remedy`` may change.

    The value ``seconds`` is the time since the situation began, or the time that is left until the job is
    due. A value that is unknown is None. ``until`` is in UTC.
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
        """Whether somebody has to act."""
        return any(each.act for each in self.reasons)


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleAnswer:
    """Why a schedule makes no job now."""

    name: str
    database: str
    at: datetime
    reasons: tuple[Reason, ...]

    @property
    def act(self) -> bool:
        """Whether somebody has to act."""
        return any(each.act for each in self.reasons)
