"""How long a connect waits on a full server. That depends on the caller, so a context variable holds it."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import NamedTuple

from django_backwave.client.context import StopSwitch
from django_backwave.core.work import Claimed
from django_backwave.exceptions import Stopped

#: The wait for the worker's own threads, and for a job that has not started and can go to another worker.
BRIEF_SECONDS = 5.0

#: The wait for application code that may hold another connection. If that is the server's last connection,
#: the wait is a deadlock.
LONG_SECONDS = 60.0

#: The wait for a handler that holds no connection, and so can't deadlock.
MAX_SECONDS = 600.0


class ConnectWait(NamedTuple):
    """How many ``seconds`` a connect may wait.

    A stop request on ``switch`` ends the wait early. ``head_start`` moves the waiter up in the line, as if it
    had already waited that many seconds.
    """

    seconds: float
    switch: StopSwitch | None = None
    head_start: float = 0.0

    def stop_if_requested(self) -> None:
        """Raise Stopped if a stop was requested. A handler might catch a database error and skip its work."""
        if self.switch is not None and (reason := self.switch.reason) is not None:
            raise Stopped(reason)


@dataclass(eq=False, slots=True)
class SlotIdentity:
    """Identifies one slot. For a sync slot, ``thread`` is its thread and ``ended`` counts its attempts."""

    thread: threading.Thread | None = None
    ended: int = 0


#: Try once, and don't take a connection from any slot.
NO_WAIT = ConnectWait(0.0)

#: The wait in this context. None in a thread without the worker's context, such as one a handler started.
current: ContextVar[ConnectWait | None] = ContextVar("backwave_patience", default=None)

#: The current slot. All threads that work for one slot see the same object.
slot: ContextVar[SlotIdentity | None] = ContextVar("backwave_slot", default=None)

_FIRST_TRY = ConnectWait(BRIEF_SECONDS)


def for_unstarted_job(job: Claimed) -> ConnectWait:
    """Return the wait for a job that has not started yet.

    Each earlier hand-back gives the job a head start. Otherwise running handlers would always come first.
    """
    hand_backs = job.attempt - 1 - job.failures
    return ConnectWait(BRIEF_SECONDS, head_start=hand_backs * BRIEF_SECONDS) if hand_backs > 0 else _FIRST_TRY


@contextmanager
def override(patience: ConnectWait) -> Iterator[None]:
    """Use the given wait for all connects within the block."""
    token = current.set(patience)
    try:
        yield
    finally:
        current.reset(token)
