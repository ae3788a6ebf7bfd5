"""Makes a worker's sweep wake the jobs whose events have arrived."""

from django_backwave.features.steps.store.events import EventSweeper, sweep_queries
from django_backwave.worker.add_on import AddOn, SweepResult
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.runtime import Runtime


class EventsAddOn(AddOn):
    """Wakes waiting jobs during the worker's sweep, in case the sender of their event failed to wake them."""

    def __init__(self, runtime: Runtime, attempts: Attempts) -> None:
        super().__init__(runtime, attempts)
        self._sweeper = EventSweeper()
        self.sweeps_for = sweep_queries

    def sweep(self) -> SweepResult:
        """Wake the jobs of one batch of events."""
        return SweepResult(*self._sweeper.sweep(using=self.runtime.using))
