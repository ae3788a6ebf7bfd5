"""Makes a worker's sweep wake the jobs whose events have arrived."""

from django_backwave.features.steps.store.events import Sweeper, unswept
from django_backwave.worker.add_on import AddOn, Swept
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.runtime import Runtime


class Events(AddOn):
    """Finds the events whose senders could not wake their jobs."""

    def __init__(self, runtime: Runtime, attempts: Attempts) -> None:
        super().__init__(runtime, attempts)
        self._sweeper = Sweeper()
        self.sweeps_for = unswept

    def sweep(self) -> Swept:
        """Wake the jobs of one batch of events."""
        return Swept(*self._sweeper.sweep(using=self.runtime.using))
