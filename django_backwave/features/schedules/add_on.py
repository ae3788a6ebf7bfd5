"""Gives a worker its scheduler."""

from typing import Any

from django_backwave import conf
from django_backwave.features.schedules.scheduler import Scheduler
from django_backwave.worker.add_on import AddOn
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.runtime import Runtime


class SchedulesAddOn(AddOn):
    """Runs the scheduler's thread.

    A draining worker has no scheduler. Nor has a worker of a second database: it would duplicate each job.
    """

    def __init__(self, runtime: Runtime, attempts: Attempts) -> None:
        super().__init__(runtime, attempts)
        self._rules: dict[str, str] | None = None
        if not runtime.options.drain and conf.jobs_database() in (runtime.using, runtime.handlers_using):
            scheduler = Scheduler(runtime)
            self.threads, self._rules = [scheduler], scheduler.rules

    def announced(self) -> dict[str, Any]:
        """Return the schedules that the code declares, and the rule of each."""
        return {} if self._rules is None else {"schedules": sorted(self._rules), "rules": self._rules}
