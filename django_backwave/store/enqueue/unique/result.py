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
    """The result of an enqueue: the job that it created or found. ``generation`` is None without a key.

    ``settled_as``: that job's final state. None if the job is unfinished, or its row was deleted manually.
    ``job``: that job's row, if the enqueue has read the whole row and has not changed it.
    ``key``: the job's actual key, if that is longer than the requested key.
    ``databases``: for OTHER_DATABASE, the aliases of the enqueue's row and of the row that the key is for.
    """

    admission: Admission
    job_id: UUID
    generation: int | None
    name: str
    enqueued_at: datetime
    settled_as: JobState | None = None
    job: Job | None = None
    key: str | None = None
    databases: tuple[str, str] | None = None


class Refused(Exception):
    """A key has refused an enqueue, so nothing of the batch was written.

    ``landed`` describes the job that is in the way. ``number`` is the refused job's index in the batch.
    ``earlier`` is the index of the job in the way, if that job belongs to the same batch.
    """

    def __init__(self, landed: EnqueueResult, number: int, earlier: int | None = None) -> None:
        super().__init__(landed, number, earlier)
        self.landed, self.number, self.earlier = landed, number, earlier
