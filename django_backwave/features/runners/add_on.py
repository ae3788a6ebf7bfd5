"""Makes a worker run the jobs with ``process=True`` in its runners."""

from functools import partial
from typing import Any

from django_backwave.client.jobs import BackWaveTask
from django_backwave.features.runners import batches
from django_backwave.features.runners.parent_execution import ParentExecution
from django_backwave.features.runners.pool import RunnerPool, RunnerRecycleLimits
from django_backwave.worker.add_on import AddOn
from django_backwave.worker.attempts import Attempts
from django_backwave.worker.runtime import Runtime


class RunnersAddOn(AddOn):
    """Owns the worker's pool of runners.

    Runners are started with the worker's command line, so the management command creates the pool and passes
    it to the worker in ``add_on_inputs``.
    """

    def __init__(self, runtime: Runtime, attempts: Attempts) -> None:
        super().__init__(runtime, attempts)
        self._pool = runtime.add_on_input(RunnerPool) or RunnerPool(None, RunnerRecycleLimits())
        self._pool.slots = runtime.options.concurrency
        self._run_batch = partial(batches.run_batch, attempts.slots)
        self._is_paused = attempts.is_paused
        attempts.executor = self

    def handles_task(self, task: BackWaveTask) -> bool:
        """Whether a task's attempts need a runner."""
        return task.process

    @property
    def is_unavailable(self) -> bool:
        """Whether no runner is available now, because runners fail to start."""
        return self._pool.is_unavailable

    def execution_for(self, *args: Any) -> ParentExecution:
        """Return the execution that hands an attempt to a runner."""
        return ParentExecution(self._pool, self._run_batch, self._is_paused, *args)

    def watch(self) -> None:
        """End the runners that have been idle for too long, and retry after a failed start."""
        self._pool.maintain()

    def stop(self) -> None:
        """Ask the idle runners to exit, so that they shut down concurrently with the worker's threads."""
        self._pool.maintain(all_idle=True)

    def close(self) -> None:
        """Wait until the runners have ended."""
        self._pool.close()
