"""Builds the worker or the supervisor that the options of ``backwave_worker`` ask for."""

import math
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from django.core.management.base import CommandError
from django.db import DatabaseError, InterfaceError, connections

from django_backwave import conf
from django_backwave.client import hooks, registry
from django_backwave.client.discovery import discover
from django_backwave.core.driver.driver import WorkerOptions
from django_backwave.features.logs import capture
from django_backwave.features.runners import fork_server_loop, pool
from django_backwave.features.runners.runner import LaunchConfig
from django_backwave.features.runners.runner_loop import serve_as_fork
from django_backwave.features.schedules.add_on import SchedulerOptions
from django_backwave.management.arguments import resolve_queue_names
from django_backwave.management.database_check import (
    find_handler_database,
    require_worker_database,
    wait_for_database,
)
from django_backwave.management.long_running import validate_memory_limit
from django_backwave.management.preload import preload_package
from django_backwave.management.worker import celery_setup, databases, flags
from django_backwave.management.worker.older_workers import refuse_older_workers
from django_backwave.worker.processes import memory
from django_backwave.worker.processes.child import (
    REPEATED_DRAIN_VARIABLE,
    SupervisorChannel,
    own_command_line,
)
from django_backwave.worker.processes.supervisor import Supervisor
from django_backwave.worker.project import startup_context
from django_backwave.worker.project.logger_guard import LoggerGuard
from django_backwave.worker.runtime import new_name
from django_backwave.worker.worker import Worker


def discover_jobs(loggers: LoggerGuard) -> None:
    """Import the project's jobs, and enable any of the worker's loggers that an import has disabled."""
    discover()
    loggers.reenable_loggers(lambda: ["import"])


@dataclass(frozen=True, kw_only=True)
class WorkerBuilder:
    """Builds a worker or a supervisor for this process."""

    owns_process: bool  # the command was started from a shell, and not by ``call_command``
    supervisor_channel: SupervisorChannel | None
    parent: int | None  # the reloader's process id
    deadline: float  # the monotonic time at which ``--max-time`` is over
    loggers: LoggerGuard
    retry_while_full: Callable[[Callable[[], Any]], Any]  # repeats a call while the server has no connection

    def build_supervisor(self, options: dict[str, Any]) -> Supervisor:
        """Return a supervisor, which runs this command line in each child. Raises CommandError."""
        if not self.owns_process:
            raise CommandError(
                "--processes, --reload, --with and several shards start this process's command line again "
                "for each child, so they work only from a command line of its own: manage.py backwave_worker "
                "--processes N."
            )
        # With --reload, the reloader starts the programs of --with, so the supervisor must not.
        companions = None if options["reload"] else flags.parse_with_programs(options)
        if options["reload"]:
            discover_jobs(self.loggers)  # the reloader watches imported modules
        hooks.import_contrib_hooks()
        # With several shards, leave the database check to each shard's workers, so that one unreachable
        # shard doesn't keep the others from starting.
        if options["shards"][1:]:
            using = options["shards"][0]
        else:
            if options["reload"]:
                wait_for_database(options["database"])
            using = self.retry_while_full(partial(require_worker_database, options["database"]))
            self.retry_while_full(partial(refuse_older_workers, using))
        connections[using].close()
        return Supervisor(
            options["processes"] or 1,
            own_command_line(),
            using=using,
            lease=options["lease"] or conf.seconds("LEASE"),
            shutdown_timeout=options["shutdown_timeout"],
            shards=options["shards"],
            drain=options["drain"],
            heartbeat_file=options["heartbeat_file"],
            parent=self.parent,
            companions=companions,
            deadline=self.deadline,
        )

    def build_worker(self, options: dict[str, Any]) -> Worker:
        """Load the jobs, check the database, and return a worker. Raises CommandError."""
        discover_jobs(self.loggers)
        preload_package()
        capture.start_capturing()
        name = new_name()
        with self._report_database_errors():
            using = self.retry_while_full(partial(require_worker_database, options["database"]))
            self.retry_while_full(partial(refuse_older_workers, using))
            handlers_using = self.retry_while_full(partial(find_handler_database, using, name=name))
            served = self.retry_while_full(partial(resolve_queue_names, options["queues"], using))
            excluded = self.retry_while_full(partial(resolve_queue_names, options["excluded"], using))
        databases.refuse_wrong_database(using, handlers_using, options)
        for alias in {using, handlers_using}:
            connections[alias].close()  # no longer needed, as each worker thread opens its own connection
        databases.warn_of_other_database(using, handlers_using, served)
        databases.warn_of_pooler(using)
        startup_context.capture_current(owns_process=self.owns_process)
        if self.owns_process:
            memory.freeze_startup_objects()
        max_memory = validate_memory_limit(options["max_memory"])
        runners = self._build_runner_pool(
            max_memory, max_jobs=options.get("max_tasks_per_child"), autoscale=bool(options.get("autoscale"))
        )
        runs_schedules = self._runs_schedules(options)
        return Worker(
            _driver_options(options, served, excluded),
            using=using,
            handlers_using=handlers_using,
            name=name,
            heartbeat_file=options["heartbeat_file"],
            parent=self.parent,
            supervisor_channel=self.supervisor_channel,
            max_memory=max_memory,
            deadline=self.deadline,
            add_on_inputs=[runners, SchedulerOptions(runs_schedules, self.supervisor_channel)],
            ends_process=self.owns_process,
            prunes_at_exit=options["drain"] and runs_schedules,
        )

    def _runs_schedules(self, options: dict[str, Any]) -> bool:
        # A draining supervisor ends when no child finds work, which a frequent schedule would prevent.
        is_repeated_drain = self.supervisor_channel is not None and os.environ.pop(
            REPEATED_DRAIN_VARIABLE, ""
        )
        if options["no_schedules"] or is_repeated_drain:
            return False
        return not options["drain"] if options["schedules"] is None else bool(options["schedules"])

    def _build_runner_pool(
        self, max_memory: int | None, *, max_jobs: int | None, autoscale: bool
    ) -> pool.RunnerPool:
        """Return the pool of runners, and start the fork server if any job needs it.

        The fork server must start now, because forking is unsafe once the worker's threads are running.
        """
        launch = LaunchConfig.from_current_process() if self.owns_process else None
        lifetime = pool.RunnerRecycleLimits(
            jobs=max_jobs or math.inf, size=max_memory or math.inf, idle=pool.RUNNER_IDLE_SECONDS
        )
        runners = celery_setup.build_runner_pool(launch, lifetime, autoscale=autoscale)
        if launch is not None and any(
            task.process and runners.may_use_fork(task) for task in registry.tasks()
        ):
            runners.fork_server = fork_server_loop.start(
                partial(serve_as_fork, self.loggers), self.supervisor_channel
            )
        return runners

    @contextmanager
    def _report_database_errors(self) -> Iterator[None]:
        """Tell the supervisor that the project has loaded, and then whether the block hit a database error.

        The supervisor can so distinguish an unreachable shard from an error in the project's code.
        """
        if self.supervisor_channel is not None:
            self.supervisor_channel.send_loaded()
        try:
            yield
        except CommandError, DatabaseError, InterfaceError:
            if self.supervisor_channel is not None:
                self.supervisor_channel.send_no_database()
            raise


def _driver_options(
    options: dict[str, Any], served: tuple[str, ...], excluded: tuple[str, ...]
) -> WorkerOptions:
    return WorkerOptions(
        queues=served or None,
        excluded=frozenset(excluded),
        concurrency=options["concurrency"],
        lease=options["lease"] or conf.seconds("LEASE"),
        poll=options["poll"] or conf.seconds("POLL"),
        drain=options["drain"],
        strict=options["strict"],
        takes_over=options["take_over"],
        max_jobs=options["max_jobs"],
        shutdown_timeout=options["shutdown_timeout"],
    )
