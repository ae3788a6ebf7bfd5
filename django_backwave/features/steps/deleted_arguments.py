"""Lets a job continue after one of its own steps has deleted a model instance from its arguments.

If something else has deleted the row, for example during a sleep, the job ends with RowGone as usual.
"""

from collections.abc import Collection

from django_backwave.client.arguments import model_references
from django_backwave.client.arguments.model_references import ModelReference
from django_backwave.core.outcome import SHUTDOWN_MESSAGES, dotted_class_path
from django_backwave.core.states import AttemptOutcome
from django_backwave.exceptions import ProcessDied, Retry
from django_backwave.worker.running.state import AttemptState

#: Deletions are not tracked for a job with more model instances among its arguments, because checking them
#: all after each step would be too slow.
MAX_WATCHED_ROWS = 100

_INTERRUPTING_ERRORS = {dotted_class_path(kind) for kind in (ProcessDied, Retry)}


class DeletedRowTracker:
    """Tracks the rows that the job's steps have deleted, by their positions among the job's arguments."""

    def __init__(self, attempt: AttemptState) -> None:
        self._attempt = attempt
        self._watched: list[ModelReference] = []
        self.positions: set[int] = set()  # the indexes in ``_watched`` of the rows that steps have deleted

    def watch(self, references: Collection[ModelReference]) -> None:
        """Start tracking the rows among the job's arguments."""
        self._watched = list(references) if len(references) <= MAX_WATCHED_ROWS else []

    def detect_deletions(self) -> bool:
        """Check which rows among the arguments are gone, and return whether any were newly deleted.

        Call this after a step's function has run.
        """
        left = {each: at for at, each in enumerate(self._watched) if at not in self.positions}
        gone = {left[each] for each in model_references.find_deleted_instances(left)}
        self.positions |= gone
        return bool(gone)

    def may_be_missing(self, reference: ModelReference) -> bool:
        """Whether a missing row was deleted by a step, or may have been deleted by an interrupted step."""
        if reference not in self._watched:
            return False
        if (place := self._watched.index(reference)) not in self.positions and self._was_interrupted():
            self.positions.add(place)
        return place in self.positions

    def _was_interrupted(self) -> bool:
        """Whether the handler's last run may have ended in the middle of a step."""
        last = next((each for each in reversed(self._attempt.earlier_attempts()) if each.shown_number), None)
        if last is None:
            return False
        if last.outcome == AttemptOutcome.RELEASED:
            return last.message in SHUTDOWN_MESSAGES
        cut_off = (AttemptOutcome.ABANDONED, AttemptOutcome.TIMED_OUT)
        return last.outcome in cut_off or last.error_class in _INTERRUPTING_ERRORS
