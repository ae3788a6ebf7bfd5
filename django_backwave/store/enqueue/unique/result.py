"""The result of an enqueue with a key, and the error for one that its key refuses."""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple
from uuid import UUID

from django_backwave.core.keys import (
    Admission,
)
from django_backwave.core.states import JobState
from django_backwave.models import Job


class EnqueueResult(NamedTuple):
    """The result of an enqueue, with the job that it led to. ``generation`` is None without a key.

    ``settled_as``: how that one ended, None if it has not, or if its row was deleted by hand. ``job``: its
    row, if the enqueue has read all of that and has left it as it was. ``key``: the job's key, if that is
    longer than the one asked for.
    """

    admission: Admission
    job_id: UUID
    generation: int | None
    name: str
    enqueued_at: datetime
    settled_as: JobState | None = None
    job: Job | None = None
    key: str | None = None


class Refused(Exception):
    """An enqueue that its key does not admit: nothing of its batch was written.

    ``number``: which of them; ``earlier``: the one of the same batch that is in its way, if that is so.
    """

    def __init__(self, landed: EnqueueResult, number: int, earlier: int | None = None) -> None:
        super().__init__(landed, number, earlier)
        self.landed, self.number, self.earlier = landed, number, earlier
