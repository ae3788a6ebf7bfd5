"""The supervisor: keeps a number of workers running, each in a child process.

It keeps no connection, and runs no job. Ten times a second it looks at its children.

The first child starts alone. If it fails, the others would too, so the supervisor exits with its code. A
child that dies later is restarted, with a growing delay.

With shards, each has its own children. The others start once the first has loaded the project, and one that
can't use its shard is tried again, so that a shard which is away holds up no other.

``dead_workers.py`` ends a dead child's leases at once.
"""

import math
import os
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from django_backwave import system
from django_backwave.core.driver.driver import longest_stop
from django_backwave.core.policy import Backoff
from django_backwave.logs import get_logger
from django_backwave.worker import clock
from django_backwave.worker.processes import signals
from django_backwave.worker.processes.child import Child, End, how_ended
from django_backwave.worker.processes.companions import Companions
from django_backwave.worker.processes.dead_workers import DeadWorkers
from django_backwave.worker.processes.dead_workers_thread import Apart
from django_backwave.worker.processes.liveness_probe import HeartbeatFile

logger = get_logger("worker")

#: Seconds between two looks at the children, and between two touches of the heartbeat file.
WATCH_EVERY, TOUCH_EVERY = 0.1, 1.0

#: The wait before a child that died is started again, by its deaths in a row.
RESTART = Backoff(base=1.0, cap=30.0, jitter=0.5)

#: Seconds after which a child has lived for long enough: its next death counts as the first again.
STEADY = 60.0

#: Seconds without a beat after which a child counts as hanging.
SILENCE = 5.0

#: Seconds without a beat, beyond a lease, after which it is killed: code that keeps the interpreter to itself
#: stops all of it, and what it ran is lost by then, except for a job with a longer lease of its own.
FROZEN = 60.0

#: Seconds that a child has, after its own graces, to say its last and end its process.
KILL_GRACE = 10.0

#: Seconds for which a supervisor that ends waits for the database, to hand back its children's jobs.
LAST_WAIT = 10.0

#: A database that doesn't answer must not prolong a stop. It gets only the rest of the time that the children
#: may take, and at least this many seconds.
LEAST_WAIT = 0.2


@dataclass(slots=True)
class _Seat:
    """One of the places for a child."""

    shard: str | None = None
    child: Child | None = None
    deaths: int = 0  # in a row, each soon after its start
    start_at: float = 0.0
    closed: bool = False  # nobody is started here any more
    drained: bool = False

    @property
    def label(self) -> str:
        """What a log line says of it."""
        return f" shard={self.shard}" if self.shard else ""


class Supervisor:
    """Keeps workers running in child processes. ``run`` returns the exit code."""

    def __init__(
        self,
        processes: int,
        command: list[str],
        *,
        using: str,
        lease: float,
        shutdown_timeout: float,
        shards: Sequence[str] = (),
        drain: bool = False,
        heartbeat_file: Path | None = None,
        parent: int | None = None,
        companions: Companions | None = None,
        jitter: Callable[[], float] = clock.random,
    ) -> None:
        """Prepare everything, start nothing.

        ``command`` starts one child. ``using``: where its leases are. Each of the ``shards`` gets
        ``processes`` children; with several, the leases are in each one's own. ``parent``: the process that
        watches over this one. The ``companions`` start and end with the children. ``jitter`` draws a random
        number in [0, 1). The others are as for the children.
        """
        self.exited = threading.Event()
        self._command = command
        self._frozen_after = lease + FROZEN
        self._shutdown_timeout = shutdown_timeout
        self._drain = drain
        self._heartbeat_file = heartbeat_file and HeartbeatFile(heartbeat_file)
        self._parent = parent
        self._companions = companions or Companions()
        self._jitter = jitter
        served: list[str | None] = [*shards] or [None]
        self._seats = [_Seat(shard) for _ in range(processes) for shard in served]
        self._dead_workers = {
            shard: Apart(
                DeadWorkers(using=shard if shard and shards[1:] else using, lease=lease, jitter=jitter), shard
            )
            for shard in served
        }
        self._several = len(shards) > 1
        self._loaded = False  # a child has loaded the project
        self._worked = False  # a child has run jobs since all shards were last begun to be drained
        self._left_jobs: dict[str | None, bool] = {}  # by shard, as its last child to drain has found
        self._proven = False  # a child has come up
        self._asked = False
        self._signals = signals.StopSignals(self._kill_all, would_lose_job=self._has_last_attempt)
        self._probe_at = math.inf  # when the children tell their handlers to stop
        self._end_at = math.inf  # when the time to stop is up
        self._kill_at: float | None = None  # once a stop has been ordered
        self._code = 0
        self._touched_at = -TOUCH_EVERY

    def run(self) -> int:
        """Keep the workers running until stopped, or drained, or until the first does not come up.

        Return 0 if all that had to end has ended with 0.
        """
        try:
            with signals.caught(self._signals):
                self._companions.start()
                logger.info("action=supervisor_started pid=%s processes=%s", os.getpid(), len(self._seats))
                while not self._over():
                    self._round(clock.monotonic())
                    self.exited.wait(WATCH_EVERY)
                self._settle_last(clock.monotonic())
                self._code = self._companions.code or self._code or int(any(self._left_jobs.values()))
        finally:
            self.exited.set()
        logger.info("action=supervisor_stopped pid=%s code=%s", os.getpid(), self._code)
        return self._code

    def stop(self) -> None:
        """Ask for a stop cleanly, as SIGTERM does. Safe from any thread."""
        self._asked = True

    @property
    def orphaned(self) -> bool:
        """Whether the process that watches over this one is gone."""
        return self._parent is not None and system.is_orphan(self._parent)

    def _kill_all(self) -> None:
        for child in self._children():
            child.kill()
        self._companions.kill()

    def _has_last_attempt(self) -> bool:
        return any(child.has_last_attempt for child in self._children())

    def _settle_last(self, now: float) -> None:
        end = min(now + LAST_WAIT, max(self._end_at, now + LEAST_WAIT))
        for each in self._dead_workers.values():
            each.finish()
        for each in self._dead_workers.values():
            for name in each.wait(until=end, if_database_answers=now + LAST_WAIT):
                logger.warning(
                    "action=hand_back_failed worker=%s: the database did not answer in time, so any jobs "
                    "that this worker has left wait until their leases run out",
                    name,
                )

    def _probe_databases(self) -> None:
        """Use the handlers' grace to find out whether the last hand-back will be worth waiting for."""
        self._probe_at = math.inf
        for shard in {seat.shard for seat in self._seats if seat.child is not None}:
            self._dead_workers[shard].probe_database()

    def _children(self) -> list[Child]:
        return [seat.child for seat in self._seats if seat.child is not None]

    def _over(self) -> bool:
        ending = self._kill_at is not None or all(seat.closed for seat in self._seats)
        return ending and not self._children() and not self._companions.are_running

    def _round(self, now: float) -> None:
        has_ended = self._companions.look()
        if (has_ended or self._signals.first or self._asked or self.orphaned) and self._kill_at is None:
            self._stop(now)
        for seat in self._seats:
            if seat.child is not None:
                self._look_at(seat, seat.child, now)
        if now >= self._probe_at:
            self._probe_databases()
        if self._kill_at is None:
            self._drain_again()
            self._start_due(now)
        elif now >= self._kill_at:
            self._kill_the_rest()
        self._touch_heartbeat_file(now)

    # Starts and ends.

    def _drain_again(self) -> None:
        """A shard's jobs may have sent jobs to one that was drained before."""
        if self._several and self._worked and all(seat.closed for seat in self._seats):
            self._worked = False
            for seat in self._seats:
                seat.closed = not seat.drained

    def _start_due(self, now: float) -> None:
        for seat in self._seats:
            if seat.child is None and not seat.closed and seat.start_at <= now:
                try:
                    seat.child = Child(self._command, seat.shard)
                except OSError as error:  # the system has no process or memory left to give
                    self._died(seat, f"error={error.strerror!r}", now)
            if not (self._proven or (self._several and self._loaded)):
                break

    def _look_at(self, seat: _Seat, child: Child, now: float) -> None:
        """Read a child's messages, and handle its end."""
        code = child.listen()
        self._proven = self._proven or child.name is not None
        self._loaded = self._loaded or child.is_loaded
        if code is None:
            self._kill_if_frozen(seat, child, now)
            return
        child.close()
        seat.child = None
        ordered = child.end is not None  # what comes after it, such as atexit functions, concerns no job
        self._worked |= child.has_worked or (child.name is not None and not ordered)
        if child.name is not None:
            self._dead_workers[seat.shard].add(child.name, now, ordered=ordered)
        if self._kill_at is not None:
            if not ordered and child.name is not None:
                self._code = 1
        elif ordered:
            logger.info("action=child_ended worker=%s recycled=%s", child.name, child.end is End.RECYCLED)
            seat.deaths = 0
            seat.closed = seat.drained = self._drain and child.end is not End.RECYCLED
            if seat.drained:
                self._left_jobs[seat.shard] = child.has_left_jobs
        else:
            if now - child.started_at >= STEADY:
                seat.deaths = 0
            self._died(seat, how_ended(code), now, child=child, code=code)

    def _kill_if_frozen(self, seat: _Seat, child: Child, now: float) -> None:
        """Kill a child that makes no progress, unless a job of its own still has a longer lease."""
        if child.name is None or child.beat_at is None or now - child.beat_at <= self._frozen_after:
            return
        if not self._dead_workers[seat.shard].is_lost(child.name):
            child.beat_at = now - self._frozen_after + SILENCE  # when that is asked again
            return
        child.kill()  # the next round sees to the rest
        child.beat_at = None
        logger.error("action=child_frozen worker=%s: it made no progress, and was killed", child.name)

    def _died(self, seat: _Seat, how: str, now: float, *, child: Child | None = None, code: int = 1) -> None:
        """Record an end that nobody had asked for, and decide when to start again."""
        seat.deaths += 1
        begun = child is not None and child.name is not None
        is_broken = not self._proven and not (self._several and child is not None and child.lacks_database)
        how += seat.label
        if is_broken or (self._drain and not begun):
            # If one child can't start, none can, and a drain can't wait for a fix.
            until = "" if self._parent is None else " until the code changes"
            logger.critical("action=child_not_started %s: it is not tried again%s", how, until)
            self._code = max(1, code)
            seat.closed, seat.drained = True, False
            if is_broken:
                self._stop(now)
            return
        delay = RESTART.delay(seat.deaths, jitter=self._jitter())
        seat.start_at = now + delay
        if child is not None and child.name is not None:
            logger.error(
                "action=child_died worker=%s %s deaths=%s restart_in=%.1f",
                child.name,
                how,
                seat.deaths,
                delay,
            )
        else:
            logger.error(
                "action=child_not_started %s deaths=%s restart_in=%.1f: it ended before it could work",
                how,
                seat.deaths,
                delay,
            )

    def _stop(self, now: float) -> None:
        self._probe_at = now + self._shutdown_timeout
        self._end_at = now + longest_stop(self._shutdown_timeout)
        self._kill_at = self._end_at + KILL_GRACE
        children = self._children()
        for child in children:
            child.stop()
        asked = self._signals.first is not None or self._asked
        self._companions.stop(asked=asked, at_least=self._kill_at - now)
        if asked:
            reason = self._signals.first.name if self._signals.first else "asked"
            logger.info("action=supervisor_stopping reason=%s children=%s", reason, len(children))

    def _kill_the_rest(self) -> None:
        self._kill_at = self._end_at = math.inf  # the host is in no hurry, so the last settle gets its time
        for child in self._children():
            child.kill()
            logger.error("action=child_killed worker=%s: it had not ended in time", child.name or "unnamed")

    # The heartbeat file.

    def _touch_heartbeat_file(self, now: float) -> None:
        """Touch it while every child of a shard that should run does, and makes progress."""
        if self._heartbeat_file is None or now - self._touched_at < TOUCH_EVERY:
            return
        # One shard is enough, or a probe would restart the workers of all because one is silent.
        if self._dead_workers.keys() - {seat.shard for seat in self._seats if not self._is_well(seat, now)}:
            self._heartbeat_file.touch()
            self._touched_at = now

    def _is_well(self, seat: _Seat, now: float) -> bool:
        if seat.child is None:
            return seat.closed or self._kill_at is not None
        return seat.child.beat_at is not None and now - seat.child.beat_at <= SILENCE
