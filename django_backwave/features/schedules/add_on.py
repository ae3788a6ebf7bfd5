"""The worker add-on that runs the scheduler, which enqueues the jobs of due schedules."""

from typing import Any

from django_backwave import conf
from django_backwave.features.schedules.scheduler import Scheduler
from django_backwave.worker.add_on import AddOn
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.runtime import Runtime


class SchedulesAddOn(AddOn):
    """Runs the scheduler's thread.

    A worker with ``--drain`` runs no scheduler. Nor does a worker of another database than the one that new
    jobs go to, because each occurrence would then get a job in both databases.
    """

    def __init__(self, runtime: Runtime, attempts: Attempts) -> None:
        super().__init__(runtime, attempts)
        self._rules: dict[str, str] | None = None
        if not runtime.options.drain and conf.jobs_database() in (runtime.using, runtime.handlers_using):
            scheduler = Scheduler(runtime)
            self.threads, self._rules = [scheduler], scheduler.rules

    def announced(self) -> dict[str, Any]:
        """Return the ids and rules of the schedules that the code declares, to store in the worker's row."""
        return {} if self._rules is None else {"schedules": sorted(self._rules), "rules": self._rules}
