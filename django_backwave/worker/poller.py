"""The poller: the one thread that claims, settles and sweeps, on a connection of its own.

It waits for events, steps the driver with them, and carries out the driver's commands for the store; each
answer is an event again.
"""

from __future__ import annotations

import logging
import queue
import threading
from collections import deque
from typing import TYPE_CHECKING, Any

from django.db import DatabaseError, InterfaceError, connections

from django_backwave.client import registry
from django_backwave.core.driver.dispatch import is_lanes
from django_backwave.core.protocol import (
    Chore,
    ChoreDone,
    Claim,
    ClaimAnswered,
    CommandFailed,
    Event,
    Finished,
    ReleaseUnknown,
    Report,
    Scan,
    Scanned,
    Settle,
    Settled,
    StoreCommand,
    Tick,
)
from django_backwave.store.claim import claim, scan
from django_backwave.store.claim_types import ClaimRequest, ClaimResult
from django_backwave.store.database.errors import one_line
from django_backwave.store.engines import engine
from django_backwave.store.release import holds_unknown, release_unknown
from django_backwave.store.settle import settle, settle_and_claim
from django_backwave.worker import clock
from django_backwave.worker.chores import Chores
from django_backwave.worker.database import trouble
from django_backwave.worker.database.connections import drop_connection, tidy
from django_backwave.worker.database.sessions import own_connection
from django_backwave.worker.database.sqlite import WriteThrottle
from django_backwave.worker.lanes import Lanes

if TYPE_CHECKING:
    from django_backwave.worker.worker import Worker

#: The longest time, in seconds, that the poller rests: each round shows that it lives.
LONGEST_REST = 1.0


class Poller:
    """Feeds the driver and does its commands at the store."""

    def __init__(self, worker: Worker) -> None:
        """Serve a worker; ``run`` is the body of the poller's thread."""
        self._worker = worker
        self._inbox: queue.SimpleQueue[Event | Report] = queue.SimpleQueue()
        self._commands: deque[StoreCommand] = deque()
        self._thread: threading.Thread | None = None
        self._throttle = WriteThrottle(worker.using)
        self._one_statement = engine(worker.using).settle_and_claim is not None
        self._troubled: set[str] = set()  # what has failed lately
        self._chores = Chores(worker, self)
        self.lanes = Lanes(
            registry.tasks(),
            worker=worker.name,
            using=worker.using,
            thorough=worker.options.drain,
            strict=worker.options.strict,
        )
        self.failover = trouble.Failover(worker)
        self.round_at = clock.monotonic()
        self.connection: Any = None  # the main thread cuts it if it hangs

    def put(self, event: Event | Report) -> None:
        """Queue an event or a handler's report for the driver. Safe from any thread."""
        self._inbox.put(event)

    def submit(self, command: StoreCommand) -> None:
        """Queue a command for the store."""
        self._commands.append(command)
        if threading.current_thread() is not self._thread:
            self._inbox.put(Tick(clock.monotonic()))  # it may be resting

    def run(self) -> None:
        """Serve until the driver says Exit."""
        self._thread = threading.current_thread()
        own_connection(self._worker.using, lease=self._worker.options.lease)
        try:
            while not self._worker.exited.is_set():
                self._round()
        finally:
            drop_connection(self._worker.using)

    def _round(self) -> None:
        """Take in what has happened, and do one command: their answers may order others without end."""
        rest = 0.0 if self._commands else min(LONGEST_REST, self._worker.rest())
        for event in self.events(rest):
            self._worker.feed(event)
        tidy(self._worker.using)
        if self._commands and not self._worker.exited.is_set():
            self.connection = connections[self._worker.using]
            with self._worker.write_lock.held(), self._throttle.writing():
                events = self._carry_out(self._commands.popleft())
            for event in events:
                self._worker.feed(event)
            self._worker.exited.wait(self._throttle.rest())
        if self._troubled and not self._commands and self._worker.backs_off():
            # An idle session may be ended during the back-off, which would fail the next try too.
            drop_connection(self._worker.using)
        self.round_at = clock.monotonic()

    def events(self, rest: float) -> list[Event]:
        """Wait for events, but no longer than ``rest`` seconds; handlers' ends become one event.

        Safe from any thread. A caller other than the poller must then put a Tick, to wake the poller.
        """
        events: list[Event] = []
        reports: list[Report] = []
        try:
            item = self._inbox.get(timeout=rest) if rest > 0 else self._inbox.get_nowait()
            while True:
                if isinstance(item, Report):
                    reports.append(item)
                elif not isinstance(item, Tick):
                    events.append(item)
                item = self._inbox.get_nowait()
        except queue.Empty:
            pass
        now = clock.monotonic()
        if reports:
            events.append(Finished(now, reports))
        return events or [Tick(now)]

    def _carry_out(self, command: StoreCommand) -> list[Event]:
        joined = None
        joins = self._one_statement and isinstance(command, Settle) and self._commands
        if joins and isinstance(self._commands[0], Claim) and not is_lanes(self._commands[0].queue):
            joined = self._commands.popleft()
        sent_at = clock.monotonic()
        try:
            self.failover.follow(connections[self._worker.using])
            if isinstance(command, Settle) and isinstance(joined, Claim):
                events = self._settle_and_claim(command, joined, sent_at)
            else:
                events = [self._answer(command, sent_at)]
        except Exception as error:
            # Whatever it is, results are kept and the driver tries again after a while; a worker that
            # died of it would only hand the same trouble to the next one.
            self._trouble(command, error)
            failed = [command] if joined is None else [command, joined]
            return [CommandFailed(clock.monotonic(), each) for each in failed]
        # Others may work while these do not, on a full disk, say.
        if self._troubled & {_name(command), _name(joined)}:
            self._troubled.clear()
            self._worker.reporter.log(logging.INFO, "action=database_back worker=%s", self._worker.name)
        return events

    def _settle_and_claim(self, settling: Settle, claim: Claim, sent_at: float) -> list[Event]:
        worker = self._worker
        verdicts, result = settle_and_claim(
            settling.reports,
            ClaimRequest.of(claim, lease=worker.options.lease),
            worker=worker.name,
            unroutable_grace=worker.grace,
            using=worker.using,
        )
        return [Settled(clock.monotonic(), verdicts), self._claimed(claim, result, sent_at)]

    def _answer(self, command: StoreCommand, sent_at: float) -> Event:
        worker, using = self._worker, self._worker.using
        match command:
            case Scan(queues):
                self._chores.before_scan()
                due = scan(queues, using=using) | self.lanes.scan(queues)
                return Scanned(clock.monotonic(), due, sent_at)
            case Claim():
                request = ClaimRequest.of(command, lease=worker.options.lease)
                if is_lanes(command.queue):
                    return self.lanes.claim(request).as_event(command, sent_at=sent_at, now=clock.monotonic())
                result = claim(request, worker=worker.name, using=using)
                return self._claimed(command, result, sent_at)
            case Settle(reports):
                verdicts = settle(reports, worker=worker.name, unroutable_grace=worker.grace, using=using)
                return Settled(clock.monotonic(), verdicts)
            case ReleaseUnknown(known):
                released = release_unknown(known, worker=worker.name, using=using)
                self.lanes.handed_back(released)
                more = holds_unknown(known, worker=worker.name, using=using)
                if released:
                    worker.reporter.log(logging.WARNING, "action=released_unknown count=%s", len(released))
                return ChoreDone(clock.monotonic(), command, more=more)
            case Chore():
                return ChoreDone(clock.monotonic(), command, more=self._chores.do(command))

    def _claimed(self, command: Claim, result: ClaimResult, sent_at: float) -> ClaimAnswered:
        self._worker.reporter.jobs_expired(result.expired)
        request = ClaimRequest.of(command, lease=self._worker.options.lease)
        return self.lanes.move_to_lanes(result, request).as_event(
            command, sent_at=sent_at, now=clock.monotonic()
        )

    def _trouble(self, command: StoreCommand, error: Exception) -> None:
        self._troubled.add(_name(command))
        trouble.met(error, self._worker.using)
        drop_connection(self._worker.using)
        self._worker.reporter.log(
            logging.WARNING,
            "action=database_trouble command=%s error=%s: %s",
            _name(command),
            type(error).__name__,
            one_line(error),
            exc_info=None if isinstance(error, DatabaseError | InterfaceError) else error,
        )


def _name(command: StoreCommand | None) -> str:
    return command.name if isinstance(command, Chore) else type(command).__name__
