"""Lets a job go on without an argument's row that one of its own steps has deleted.

If somebody else has deleted the row, as during a sleep, the job ends with RowGone as any other would.
"""

from collections.abc import Collection

from django_backwave.client.arguments import model_references
from django_backwave.client.arguments.model_references import Reference
from django_backwave.core.outcome import SHUTDOWN_MESSAGES, path_of_class
from django_backwave.core.states import AttemptOutcome
from django_backwave.exceptions import ProcessDied, Retry
from django_backwave.worker.running.state import AttemptState

#: With more rows among the arguments, it would cost too much to look for them after each step.
MOST_ROWS = 100

_UNRECORDED = {path_of_class(kind) for kind in (ProcessDied, Retry)}


class Deleted:
    """Knows a row by its place among the job's arguments."""

    def __init__(self, attempt: AttemptState) -> None:
        self._attempt = attempt
        self._watched: list[Reference] = []
        self.places: set[int] = set()  # of the rows that steps have deleted

    def watch(self, references: Collection[Reference]) -> None:
        """Note the rows among the arguments."""
        self._watched = list(references) if len(references) <= MOST_ROWS else []

    def look(self) -> bool:
        """Call this after a step's function. Return whether a row has gone."""
        left = {each: at for at, each in enumerate(self._watched) if at not in self.places}
        gone = {left[each] for each in model_references.missing(left)}
        self.places |= gone
        return bool(gone)

    def allows(self, reference: Reference) -> bool:
        """Whether a row that is gone was deleted by a step, or may have been by one that was not recorded."""
        if reference not in self._watched:
            return False
        if (place := self._watched.index(reference)) not in self.places and self._was_interrupted():
            self.places.add(place)
        return place in self.places

    def _was_interrupted(self) -> bool:
        """Whether the handler's last run may have ended in the middle of a step."""
        last = next((each for each in reversed(self._attempt.earlier()) if each.shown_number), None)
        if last is None:
            return False
        if last.outcome == AttemptOutcome.RELEASED:
            return last.message in SHUTDOWN_MESSAGES
        cut_off = (AttemptOutcome.ABANDONED, AttemptOutcome.TIMED_OUT)
        return last.outcome in cut_off or last.error_class in _UNRECORDED
