"""The heartbeat: renews the leases of what the worker holds, in a thread and on a connection of its own.

It waits for nothing but its own statements: not for a flush, and for the poller only where one connection
writes at a time, and only for a moment.
"""

from __future__ import annotations

import logging
import math
import os
import socket
import threading
from contextlib import AbstractContextManager
from datetime import datetime
from typing import TYPE_CHECKING, Any

from django.db import DatabaseError, connections

from django_backwave import __version__
from django_backwave.client import registry
from django_backwave.core.bridge import MESSAGES
from django_backwave.core.protocol import Paused, Renewal, Renewed
from django_backwave.logs import get_logger
from django_backwave.store.database import clock as database_clock
from django_backwave.store.database.errors import one_line
from django_backwave.store.heartbeat import announce, renew, withdraw
from django_backwave.store.operate.pause import Pauses, pauses
from django_backwave.store.reads.why import MOST_NAMED, all_paused
from django_backwave.worker import clock
from django_backwave.worker.database import trouble
from django_backwave.worker.database.connections import drop_connection, tidy
from django_backwave.worker.database.sessions import own_connection

if TYPE_CHECKING:
    from django_backwave.worker.worker import Worker

logger = get_logger("worker")

#: Seconds between two writes of the worker's own row.
ANNOUNCE_EVERY = 10.0

#: Seconds between two writes of a job's progress, at least.
PROGRESS_EVERY = 1.0

#: The part of the interval after which a renewal that met a locked row is tried again. On MariaDB a claim may
#: briefly lock a running job, and two such misses in a row would use up a short lease.
RETRY_AFTER = 1 / 5


class Heartbeat:
    """Beats until the worker has ended."""

    def __init__(self, worker: Worker) -> None:
        """Serve a worker; ``run`` is the body of the heartbeat's thread."""
        self._worker = worker
        self._wake = threading.Event()
        self._started_at: datetime | None = None
        self._announced_at = -ANNOUNCE_EVERY
        self._announced_away: float | None = None
        self._pauses = Pauses(frozenset(), frozenset())
        self._beat_at = clock.monotonic()
        self._news = False
        self._met_lock = False
        self.interval = worker.beat_every()
        self.round_at = clock.monotonic()
        self.connection: Any = None  # the main thread cuts it if it hangs

    def hurry(self, interval: float) -> None:
        """Beat at this interval from now on, if it is shorter: a job with a short lease came in."""
        if interval < self.interval:
            self._wake.set()

    def beat_now(self) -> None:
        """Beat at once, because RabbitMQ has gone away or come back."""
        self._beat_at = -math.inf
        self._wake.set()

    def beat_soon(self) -> None:
        """Beat soon, because a handler has told its progress. Never waits."""
        if not self._news:
            self._news = True
            self._wake.set()

    def stop(self) -> None:
        """Make ``run`` return."""
        self._wake.set()

    def run(self) -> None:
        """Beat until the worker has ended."""
        own_connection(self._worker.using, lease=self._worker.options.lease)
        try:
            while not self._worker.exited.is_set():
                tidy(self._worker.using)
                self._beat()
                self.round_at = clock.monotonic()
                self._rest()
            withdraw(self._worker.name, using=self._worker.using)
        except DatabaseError as error:  # only the farewell can fail so; the row is pruned some day
            logger.warning("action=withdraw_failed error=%s", type(error).__name__)
        finally:
            drop_connection(self._worker.using)

    def _rest(self) -> None:
        """Wait until the next beat is due: after the interval, or sooner for progress or after a lock."""
        while not self._worker.exited.is_set():
            # Again until it stays: a job with a short lease may come in between question and answer.
            while self.interval != (interval := self._worker.beat_every()):
                self.interval = interval
            wait = self.interval * RETRY_AFTER if self._met_lock else self.interval
            wait = min(wait, PROGRESS_EVERY) if self._news else wait
            rest = self._beat_at + wait - clock.monotonic()
            if rest <= 0:
                break
            self._wake.wait(rest)
            self._wake.clear()

    def _beat(self) -> None:
        worker = self._worker
        self._beat_at = clock.monotonic()
        self._news = False  # what is told from here on is for the next beat
        progress = worker.unwritten_progress()
        self.connection = connections[worker.using]
        try:
            with self._write_lock():
                sent_at = clock.monotonic()
                renewals = renew(
                    worker.beating(),
                    worker=worker.name,
                    lease=worker.options.lease,
                    progress={key: text for key, (_, text) in progress.items()},
                    using=worker.using,
                )
            self._met_lock = Renewal.UNKNOWN in renewals.values()
            if worker.wrote(progress, renewals):
                self._news = True
            worker.feed(Renewed(clock.monotonic(), renewals, sent_at))
            self._read_pauses()
            self._announce()
        except Exception as error:
            if progress:
                self._news = True
            trouble.met(error, worker.using)
            drop_connection(worker.using)
            worker.reporter.log(
                logging.WARNING, "action=heartbeat_failed error=%s: %s", type(error).__name__, one_line(error)
            )

    def _write_lock(self) -> AbstractContextManager[None]:
        """Take turns with the poller, and wait for it no longer than the leases allow."""
        return self._worker.write_lock.held(within=self.interval / 4)

    def _read_pauses(self) -> None:
        now = pauses(using=self._worker.using)
        if now != self._pauses:
            queues, names = (",".join(sorted(each)) or "none" for each in now)
            why = " ".join(each.text for each in all_paused(using=self._worker.using)[:MOST_NAMED]) or "none"
            self._worker.reporter.log(
                logging.INFO, "action=pauses_changed queues=%s names=%s why=%s", queues, names, why
            )
        self._pauses = now
        # Without RabbitMQ each message would take a slot, only to be put off.
        closed = {MESSAGES} if self._worker.link.away_since else set()
        self._worker.feed(Paused(clock.monotonic(), now.queues | closed, now.names))

    def _announce(self) -> None:
        worker, now = self._worker, clock.monotonic()
        away_since = worker.link.away_since
        if now - self._announced_at >= ANNOUNCE_EVERY or away_since != self._announced_away:
            self._started_at = self._started_at or database_clock.read(worker.using)
            with self._write_lock():
                announce(
                    name=worker.name,
                    host=socket.gethostname(),
                    pid=os.getpid(),
                    started_at=self._started_at,
                    queues=worker.options.queues,
                    excluded=sorted(worker.options.excluded),
                    names=registry.served_names(),
                    schedules=sorted(worker.scheduler.declared) if worker.scheduler else None,
                    rules=worker.scheduler.rules if worker.scheduler else None,
                    limits=sorted(worker.poller.lanes.declared),
                    link_away_for=now - away_since if away_since else None,
                    concurrency=worker.options.concurrency,
                    version=__version__,
                    using=worker.using,
                )
            self._announced_at, self._announced_away = now, away_since
