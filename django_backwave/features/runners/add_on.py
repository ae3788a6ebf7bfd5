"""Makes a worker run the jobs with ``process=True`` in its runners."""

from functools import partial
from typing import Any

from django_backwave.client import registry
from django_backwave.client.discovery import celery_queues
from django_backwave.client.jobs import BackWaveTask
from django_backwave.core import bridge
from django_backwave.core.user_input import without_lists
from django_backwave.features.runners import batches
from django_backwave.features.runners.pool import Lifetime, RunnerPool
from django_backwave.features.runners.watching import WatchingExecution
from django_backwave.worker.add_on import AddOn
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.runtime import Runtime


class Runners(AddOn):
    """Keeps the pool of runners.

    Runners are started with the worker's command line, so the command makes the pool and gives it as
    ``runners``.
    """

    def __init__(self, runtime: Runtime, attempts: Attempts) -> None:
        super().__init__(runtime, attempts)
        self._pool: RunnerPool = runtime.given.get("runners") or RunnerPool(None, Lifetime())
        self._run_batch, self._is_paused = partial(batches.run, attempts.slots), attempts.is_paused
        attempts.executor = self

    def takes(self, task: BackWaveTask) -> bool:
        """Whether a task's attempts need a runner."""
        return task.process

    @property
    def is_unable(self) -> bool:
        """Whether such an attempt would get no runner now."""
        return self._pool.has_none

    def execution_for(self, task: BackWaveTask, *args: Any) -> WatchingExecution:
        """Return the execution that hands an attempt to a runner."""
        return WatchingExecution(task, self._pool, self._run_batch, self._is_paused, *args)

    def start(self) -> None:
        """Start the template, if jobs in this worker's queues will need it. A drain may find none."""
        forking = [task for task in registry.tasks() if self.takes(task) and self._pool.forks(task)]
        queues = {task.queue_name for task in forking if not task.is_celery}
        if any(task.is_celery for task in forking):
            queues |= self._queues_for_celery()
        options = self.runtime.options
        template = any(map(options.serves, queues)) and not options.drain
        self._pool.start(slots=options.concurrency, template=template)

    def _queues_for_celery(self) -> set[str]:
        """A call or a router may choose any queue, so also count the served ones that nothing else uses."""
        used = {*bridge.QUEUES, *(task.queue_name for task in registry.tasks() if not task.is_celery)}
        return celery_queues() | (set(without_lists(self.runtime.options.queues or ())) - used)

    def watch(self) -> None:
        """End the runners that have long been idle, and try again if starts have failed."""
        self._pool.tidy()

    def stop(self) -> None:
        """Ask the idle runners to end, so that they end side by side with the worker's threads."""
        self._pool.tidy(all_idle=True)

    def close(self) -> None:
        """Wait until the runners have ended."""
        self._pool.close()
