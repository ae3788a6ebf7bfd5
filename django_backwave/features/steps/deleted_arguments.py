"""Lets a job continue after one of its own steps has deleted a model instance from its arguments.

If something else has deleted the row, for example during a sleep, the job ends with RowGone as usual.
"""

from collections.abc import Collection

from django_backwave.client.arguments import model_references
from django_backwave.client.arguments.model_references import Reference
from django_backwave.core.outcome import SHUTDOWN_MESSAGES, path_of_class
from django_backwave.core.states import AttemptOutcome
from django_backwave.exceptions import ProcessDied, Retry
from django_backwave.worker.running.state import AttemptState

#: With more rows among the arguments, checking them after each step would cost too much.
MOST_ROWS = 100

_UNRECORDED = {path_of_class(kind) for kind in (ProcessDied, Retry)}


class Deleted:
    """Tracks the rows that the job's steps have deleted, by their positions among the job's arguments."""

    def __init__(self, attempt: AttemptState) -> None:
        self._attempt = attempt
        self._watched: list[Reference] = []
        self.places: set[int] = set()  # of the rows that steps have deleted

    def watch(self, references: Collection[Reference]) -> None:
        """Start tracking the rows among the job's arguments."""
        self._watched = list(references) if len(references) <= MOST_ROWS else []

    def look(self) -> bool:
        """Call this after a step's function. Return whether another row has been deleted."""
        left = {each: at for at, each in enumerate(self._watched) if at not in self.places}
        gone = {left[each] for each in model_references.missing(left)}
        self.places |= gone
        return bool(gone)

    def allows(self, reference: Reference) -> bool:
        """Whether a missing row was deleted by a step, or may have been deleted by an interrupted step."""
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
