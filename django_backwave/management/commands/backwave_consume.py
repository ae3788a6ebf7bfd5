"""``manage.py backwave_consume``: applies messages from RabbitMQ until told to stop."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.core.management.base import CommandError, CommandParser
from django.db import connections

from django_backwave import system
from django_backwave.amqp.broker_settings import Broker, configured
from django_backwave.amqp.current_link import logger
from django_backwave.amqp.receivers import Receiver, declared
from django_backwave.client import hooks
from django_backwave.client.discovery import discover
from django_backwave.client.payload import shown
from django_backwave.exceptions import BrokerUnavailable
from django_backwave.management.arguments import seconds, whole
from django_backwave.management.console import log_to_console
from django_backwave.management.database_check import usable_database, wait_for_database
from django_backwave.management.long_running import (
    MOST_MEGABYTES,
    enough_memory,
    try_heartbeat_file,
)
from django_backwave.management.reloader import RELOAD_TIMEOUT, START_AGAIN, reloader_pid, reloading
from django_backwave.management.sharding import ShardSafeCommand
from django_backwave.worker import startup_context
from django_backwave.worker.processes import signals
from django_backwave.worker.processes.termination import end_process

if TYPE_CHECKING:
    from django_backwave.amqp.consuming.consumer import Consumer


class Command(ShardSafeCommand):
    """Runs the handlers of ``@on_message`` until SIGTERM or SIGINT."""

    help = "Apply messages from RabbitMQ. SIGTERM or SIGINT shuts the consumer down cleanly."
    _ends_process = _checks_later = False
    _running: "Consumer | None" = None

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options."""
        add = parser.add_argument
        add(
            "--queue",
            action="append",
            dest="queues",
            metavar="NAME",
            help="Consume these broker queues: repeat the option, or separate names by commas. Default: all.",
        )
        add("--declare", action="store_true", help="Make missing broker queues: durable, quorum, unbound.")
        add(
            "--prefetch",
            type=whole(1, 65_535),
            default=200,
            metavar="N",
            help="Unacked messages of each broker queue that this process may hold. Default: 200.",
        )
        add(
            "--batch",
            type=whole(1, 400),
            default=100,
            metavar="N",
            help="The most messages in one transaction. Default: 100.",
        )
        add(
            "--shutdown-timeout",
            type=seconds(0),
            default=25.0,
            metavar="S",
            help="Seconds at a shutdown to apply the messages that have arrived. Default: 25.",
        )
        add(
            "--heartbeat-file",
            type=Path,
            metavar="PATH",
            help="Touched as long as no handler hangs; for liveness probes.",
        )
        add(
            "--max-memory",
            type=whole(1, MOST_MEGABYTES),
            metavar="MB",
            help="Apply the messages that have arrived and exit with 0 above this many megabytes of memory.",
        )
        add("--reload", action="store_true", help="Restart when code changes. Only under DEBUG.")

    def run_from_argv(self, argv: list[str]) -> None:
        """Record that the command owns this process, and so may end it."""
        self._ends_process = True
        signals.exit_on_sigterm_as_pid_1()
        signals.ignore_user_signals()
        super().run_from_argv(argv)

    def execute(self, *args: Any, **options: Any) -> str | None:
        """With ``--reload``, defer the system checks, so that the reloader survives a mistake in the code."""
        self._checks_later = options["reload"] and not options["skip_checks"]
        return super().execute(
            *args, **options | {"skip_checks": options["skip_checks"] or options["reload"]}
        )

    def handle(self, **options: Any) -> None:
        """Run a consumer. With ``--reload``, restart it whenever the code changes."""
        log_to_console(options["verbosity"], self.style)
        if options["reload"]:
            options["shutdown_timeout"] = min(options["shutdown_timeout"], RELOAD_TIMEOUT)
            reloading(partial(self._run, **options), self._stop)
        else:
            self._run(**options)

    def _stop(self) -> None:
        if self._running is not None:
            self._running.stop()
            self._running.exited.wait(2 * RELOAD_TIMEOUT)

    def _run(self, **options: Any) -> None:
        """Check the handlers, the databases and the broker queues, and then consume."""
        parent = reloader_pid() if options["reload"] else None
        discover()
        if self._checks_later:
            self.check()
        hooks.around()  # load now, so that a wrong path stops the consumer instead of failing each message
        receivers, broker = _chosen(options["queues"]), configured()
        if broker is None:
            raise CommandError('BACKWAVE[\'RABBITMQ\'] is not set. For example: {"HOST": "localhost"}.')
        for using in {each.database for each in receivers.values()}:
            if options["reload"]:
                wait_for_database(using)
            connections[usable_database(using)].close()
        try_heartbeat_file(options["heartbeat_file"])
        _require_queues(broker, list(receivers), declare=options["declare"])
        from django_backwave.amqp.consuming.consumer import Consumer  # imported late, because it needs pika

        names = ("prefetch", "batch", "shutdown_timeout", "declare", "heartbeat_file")
        given, most = {name: options[name] for name in names}, enough_memory(options["max_memory"])
        startup_context.remember(owns_process=self._ends_process)
        self._running = Consumer(broker, receivers, max_memory=most, parent=parent, **given)
        problem = self._running.run()
        self._end(problem, recycled=self._running.recycled, parent=parent)

    def _end(self, problem: str | None, *, recycled: bool, parent: int | None) -> None:
        if problem and not self._ends_process:
            raise CommandError(problem)
        if problem:
            self.stderr.write(problem)
        # A live reloader ends this process after a requested stop. After a problem or recycling, exit here.
        if parent is not None and not system.is_orphan(parent):
            if problem or recycled:
                end_process(1 if problem else START_AGAIN)
        elif self._ends_process:
            end_process(int(bool(problem)))


def _chosen(typed: list[str] | None) -> dict[str, Receiver]:
    receivers = declared()
    if not receivers:
        raise CommandError(
            'No broker queue has a handler. Write @on_message("payments") in an app\'s jobs.py.'
        )
    names = [
        name.strip() for text in typed or () for name in ([text] if text in receivers else text.split(","))
    ]
    for name in (name for name in names if name not in receivers):
        raise CommandError(f"--queue {shown(name)} has no @on_message. There are: {', '.join(receivers)}.")
    return {name: receivers[name] for name in names} or receivers


def _require_queues(broker: Broker, queues: list[str], *, declare: bool) -> None:
    from django_backwave.amqp.rabbit.queue_inspection import STREAM_LOSES, STREAM_REMEDY, survey

    try:
        depths = survey(broker, queues, declare=declare)
    except BrokerUnavailable as error:
        raise CommandError(f"RabbitMQ cannot be used: {error}. Check BACKWAVE['RABBITMQ'].") from error
    for queue in (queue for queue, depth in depths.items() if depth and depth.is_stream):
        logger.warning("action=stream_consumed queue=%s: %s. %s", queue, STREAM_LOSES, STREAM_REMEDY)
    if missing := [queue for queue, depth in depths.items() if depth is None]:
        raise CommandError(
            f"The virtual host {broker.vhost!r} has no broker queue {', '.join(map(repr, missing))}. "
            "Make it in RabbitMQ, or add --declare."
        )
