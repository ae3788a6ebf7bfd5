"""The consumer's threads: one talks to RabbitMQ, one applies messages, and the main one watches."""

import math
import threading
from collections.abc import Mapping
from pathlib import Path

from django.db import connections

from django_backwave.amqp.broker import Broker
from django_backwave.amqp.links import logger
from django_backwave.amqp.rabbit.intake import Delivery, Intake
from django_backwave.amqp.receivers import Receiver
from django_backwave.store.doctor.results import listed
from django_backwave.worker import clock
from django_backwave.worker.consuming.applier import Applier
from django_backwave.worker.database.connections import separate_at_forks
from django_backwave.worker.processes import signals
from django_backwave.worker.processes.probe import HeartbeatFile

#: Seconds between two looks at signals and threads, and for which an idle round waits.
WATCH_EVERY, IDLE = 0.1, 0.5

#: Seconds that a batch under way gets after the shutdown's time is up.
GRACE = 3.0


class Consumer:
    """Applies messages until it is told to stop. ``run`` returns what went wrong, if anything."""

    def __init__(
        self,
        broker: Broker,
        receivers: Mapping[str, Receiver],
        *,
        prefetch: int,
        batch: int,
        shutdown_timeout: float,
        heartbeat_file: Path | None = None,
    ) -> None:
        self._receivers, self._prefetch, self._batch = receivers, prefetch, batch
        self._intake = Intake(broker, list(receivers), prefetch=prefetch)
        self._shutdown_timeout = shutdown_timeout
        self._probed = heartbeat_file and HeartbeatFile(heartbeat_file)
        self._stop_at, self._touched_at = math.inf, -math.inf

    def run(self) -> str | None:
        """Work until a signal comes, a thread dies, or too many messages can't be stored."""
        applying = threading.Thread(target=self._apply, name="backwave-applier", daemon=True)
        separate_at_forks()
        with signals.caught(stop := signals.StopSignals()):
            self._intake.start()
            applying.start()
            while not (stop.first or (problem := self._problem(applying))):
                applying.join(WATCH_EVERY)
            if stop.first:
                problem = None
                logger.info("action=consumer_stopping reason=%s", stop.first.name)
            self._intake.cancel()
            self._stop_at = clock.monotonic() + self._shutdown_timeout
            applying.join(self._shutdown_timeout + GRACE)
            self._intake.stop()
        logger.info("action=consumer_stopped stuck=%s", int(applying.is_alive()))
        return problem

    def _problem(self, applying: threading.Thread) -> str | None:
        if not (applying.is_alive() and self._intake.thread.is_alive()):
            return "A thread of the consumer has died. Its traceback is above."
        for each in self._intake.subscriptions():
            if 2 * len(each.left) >= self._prefetch:
                return (
                    f"Messages of the broker queue {each.queue!r} can be neither applied nor stored, and "
                    f"take up half of --prefetch: {listed(each.left, 10)}. Remove the cause, or move them "
                    "to another broker queue."
                )
        return None

    def _apply(self) -> None:
        appliers = {
            queue: Applier[Delivery](receiver, most=self._batch, pause=self._pause)
            for queue, receiver in self._receivers.items()
        }
        try:
            while clock.monotonic() < self._stop_at:
                self._touch()
                taken = self._intake.take({queue: each.size for queue, each in appliers.items()}, wait=IDLE)
                if taken is not None:
                    source, batch = taken
                    appliers[source.queue].apply(batch, ack=self._intake.acking(source), leave=source.leave)
                elif self._stop_at < math.inf:
                    break
        finally:
            connections.close_all()

    def _pause(self, seconds: float) -> None:
        self._touch()  # a restart would not bring the database back
        threading.Event().wait(seconds)

    def _touch(self) -> None:
        if self._probed and clock.monotonic() - self._touched_at >= 1.0:
            self._touched_at = clock.monotonic()
            self._probed.touch()
