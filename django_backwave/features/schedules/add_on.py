"""The worker add-on that runs the scheduler, which enqueues the jobs of due schedules."""

from typing import Any, NamedTuple

from django_backwave import conf
from django_backwave.features.schedules.drain import DrainCatchUp
from django_backwave.features.schedules.scheduler import Scheduler
from django_backwave.worker.add_on import AddOn, SweepResult
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.processes.child import SupervisorChannel
from django_backwave.worker.runtime import Runtime


class SchedulerOptions(NamedTuple):
    """What the worker's command tells this add-on."""

    is_enabled: bool
    supervisor_channel: SupervisorChannel | None = None


class SchedulesAddOn(AddOn):
    """Runs the scheduler's thread.

    A worker of another database than the one that new jobs go to never does, because each occurrence would
    then get a job in both.
    """

    def __init__(self, runtime: Runtime, attempts: Attempts) -> None:
        super().__init__(runtime, attempts)
        self._rules: dict[str, str] | None = None
        self._catch_up: DrainCatchUp | None = None
        options = runtime.add_on_input(SchedulerOptions) or SchedulerOptions(not runtime.options.drain)
        if options.is_enabled and conf.jobs_database() in (runtime.using, runtime.handlers_using):
            if runtime.options.drain:
                self._catch_up = DrainCatchUp(runtime.reporter, options.supervisor_channel)
            scheduler = Scheduler(runtime, self._catch_up)
            self.threads, self._rules = [scheduler], scheduler.rules

    def sweep(self) -> SweepResult:
        """Make a drain scan again for as long as the scheduler may still enqueue jobs."""
        return SweepResult(woke=self._catch_up is not None and not self._catch_up.has_ended)

    def left_due_work(self) -> bool:
        """Whether the drain has given up on a schedule that may be due."""
        return self._catch_up is not None and self._catch_up.has_given_up

    def announced(self) -> dict[str, Any]:
        """Return the ids and rules of the schedules that the code declares, to store in the worker's row."""
        return {} if self._rules is None else {"schedules": sorted(self._rules), "rules": self._rules}
