"""For how long a connect waits on a full server. That depends on who connects, so the context holds it."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import NamedTuple

from django_backwave.client.context import StopSwitch
from django_backwave.core.work import Claimed
from django_backwave.exceptions import Stopped

#: Seconds for the worker's own threads, and for a job that has not started and can go to another worker.
BRIEF = 5.0

#: Seconds for application code that may hold another connection. That one may be the last, so the wait could
#: be a deadlock.
LONG = 60.0

#: Seconds for a handler that holds no connection, and so only waits for its turn.
LONGEST = 600.0


class Patience(NamedTuple):
    """``switch`` ends the wait earlier. ``head_start``: the seconds that it counts as having waited."""

    seconds: float
    switch: StopSwitch | None = None
    head_start: float = 0.0

    def stop_if_requested(self) -> None:
        """Raise Stopped if the handler is to stop. It might catch the server's error, and skip its work."""
        if self.switch is not None and (reason := self.switch.reason) is not None:
            raise Stopped(reason)


@dataclass(eq=False, slots=True)
class Slot:
    """Stands for one slot. A sync slot has its ``thread``, and counts the attempts that have ``ended``."""

    thread: threading.Thread | None = None
    ended: int = 0


#: One try, which takes nothing from the slots.
NONE = Patience(0.0)

#: None in a thread that has no context of ours, such as one that a handler has started.
current: ContextVar[Patience | None] = ContextVar("backwave_patience", default=None)

#: The same object in all threads that work for one slot.
slot: ContextVar[Slot | None] = ContextVar("backwave_slot", default=None)

_FIRST_TRY = Patience(BRIEF)


def before_start(job: Claimed) -> Patience:
    """Return a job's patience. Each earlier wait counts, or started handlers would always come first."""
    hand_backs = job.attempt - 1 - job.failures
    return Patience(BRIEF, head_start=hand_backs * BRIEF) if hand_backs > 0 else _FIRST_TRY


@contextmanager
def of(patience: Patience) -> Iterator[None]:
    """Use a patience within the block."""
    token = current.set(patience)
    try:
        yield
    finally:
        current.reset(token)
