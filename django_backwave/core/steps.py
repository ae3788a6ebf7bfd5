"""Steps: what a job has done so far, so that its next attempt goes on from there."""

from datetime import datetime
from enum import StrEnum
from typing import NamedTuple

from django_backwave.core.bounds import MARK_LENGTH

#: The most steps that one job keeps, and the most bytes of their results. Each waking reads them all.
MOST_STEPS, MOST_BYTES = 1000, 4 * 2**20

#: The most events that a job has not received yet.
MOST_EVENTS = 1000

#: Precedes a step's name in its mark, and so keeps it apart from the names of ``once()``.
PREFIX = "/"

STEP_LENGTH = MARK_LENGTH - len(PREFIX)


class Kind(StrEnum):
    """The method of the context that has made a step."""

    STEP = "step"
    SLEEP = "sleep"
    RECEIVE = "receive"


class Step(NamedTuple):
    """A step as its mark has it. One that is ``done`` has a ``result`` (JSON text) or an ``error``."""

    name: str
    kind: str
    begun_at: datetime
    done: bool = False
    result: str | None = None
    error: str | None = None
    until: datetime | None = None  # the end of a wait


def word_of(name: str) -> str:
    """Return the part of a step's name that ``steps=`` declares, and that names the event of a receive."""
    return name.partition(":")[0]
