"""Replaces the slots in which a ``@task``'s receiver of ``task_finished``, or a log handler, hangs.

The job has ended by then, so no timeout frees such a slot, and the driver goes on claiming jobs for it.
"""

import threading
from collections.abc import Callable

from django_backwave.worker.reporting.reporter import counts_as_hung
from django_backwave.worker.running.end_in_slot import EndInSlot
from django_backwave.worker.running.slots import Slots


class HungSlots:
    """Knows the slots that report an attempt's end, and adds a slot for each one while it hangs."""

    def __init__(self, slots: Slots, *, limit: int) -> None:
        self._slots = slots
        self._limit = limit
        self._lock = threading.Lock()
        self._watched: dict[EndInSlot, bool] = {}  # whether the slot is async
        self._replaced: set[EndInSlot] = set()

    @property
    def are_too_many(self) -> bool:
        """Whether slots must leave their reports to the reporter, because each hang keeps a thread."""
        return len(self._replaced) >= self._limit

    def wait_and_report(self, end: EndInSlot, *, is_async: bool, give_up: Callable[[], bool]) -> None:
        """Call ``end.wait_and_report`` in the slot's thread, and watch that call."""
        with self._lock:
            self._watched[end] = is_async
        end.wait_and_report(give_up=give_up)
        with self._lock:
            self._watched.pop(end, None)
            if end in self._replaced:
                self._replaced.remove(end)
                self._slots.remove_replacement()

    def replace(self) -> None:
        """Add a slot for each one that has begun to hang."""
        with self._lock:
            for end in [each for each in self._watched if counts_as_hung(each.reporting_since)]:
                self._replaced.add(end)
                self._slots.add_replacement(is_async=self._watched.pop(end))
