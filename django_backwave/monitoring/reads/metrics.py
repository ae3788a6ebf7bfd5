"""The current metrics of one database, for every page, endpoint and command that summarises them.

Every query is bounded, and ``Metrics.read`` gives each a timeout.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from functools import cached_property
from itertools import chain
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models import QuerySet

from django_backwave import conf, shards
from django_backwave.amqp import reads as messages
from django_backwave.base.durations import seconds_between
from django_backwave.client import discovery
from django_backwave.core.bridge import DELIVER, MESSAGES, OUTBOX
from django_backwave.core.outcome import short_class
from django_backwave.core.states import GIVEN_UP, JobState
from django_backwave.core.tally import Span, minute_of
from django_backwave.features.schedules.decide import ScheduleRule
from django_backwave.features.schedules.reads import Status, Survey
from django_backwave.logs import get_logger
from django_backwave.models import Consumer, Job, Lease, Tally, Worker
from django_backwave.models.fields import by_instant
from django_backwave.models.readable import Readable, is_unreadable, skipping
from django_backwave.monitoring.reads import (
    backlog,
    key_waits,
    lane_waits,
    locks,
    sequences,
    stuck_children,
    unroutable,
)
from django_backwave.monitoring.reads.backlog import Backlog, Counts
from django_backwave.monitoring.reads.key_waits import KeyWait
from django_backwave.monitoring.reads.lane_waits import Wait
from django_backwave.monitoring.reads.stalls import Movement
from django_backwave.store.common.pending_jobs import ready_jobs, waiting_jobs
from django_backwave.store.database import clock
from django_backwave.store.database.aliases import address_of
from django_backwave.store.database.errors import is_of_database, lock_timed_out, one_line, took_too_long
from django_backwave.store.database.timeouts import time_limit
from django_backwave.store.latches.queries import AFTER_OTHERS
from django_backwave.store.limits.lanes import queues_with_waiting
from django_backwave.store.operate.pause import Pauses, pauses
from django_backwave.store.reads import lookups, tally
from django_backwave.store.reads.failures import last_error_path
from django_backwave.store.reads.queues import MOST, Number, count

logger = get_logger("monitoring")

#: Seconds that one statement may take.
TIME_LIMIT = 2.0

#: The maximum number of rows that are read of dead letters, or from the front of a queue.
MOST_READ = 1_000


class Bounds(NamedTuple):
    """The maximum number of rows that each query reads. The defaults suit an admin page."""

    due: int = MOST  # per queue
    later: int = 10_000  # per queue
    waiting: int = 10_000  # limited jobs and children per queue; held jobs and running jobs in total
    dead: int = 10_000  # per state
    names: int = 200  # jobs per queue whose names are sampled
    children: int = 1_000  # children whose latches are checked, and the same number of parents


class Figures:
    """Reads each metric lazily, on first access. The timeout applies only inside ``read``."""

    def __init__(
        self, using: str, bounds: Bounds | None = None, *, is_main: bool = False, now: datetime | None = None
    ) -> None:
        """With ``is_main``, treat ``using`` as the jobs' database, regardless of the settings."""
        self.using, self._bounds, self._now = using, bounds or Bounds(), now
        self.is_main = is_main or using == conf.jobs_database() or bool(shards.known(using))
        self._backlogs: dict[str, Backlog] = {}
        self._schedules: list[Status] | None = None
        self.absent = False  # True for a secondary database without this package's tables
        self.failed = False
        self.timed_out = False

    def read[T](self, reading: Callable[[], T]) -> T | None:
        """Call a function with a statement timeout. Return None if the function could not finish."""
        try:
            with time_limit(TIME_LIMIT, self.using), skipping():
                tables = connections[self.using].introspection.table_names
                self.absent = not self.is_main and Tally._meta.db_table not in tables()
                return None if self.absent else reading()
        except Exception as error:
            if not (is_of_database(error) or is_unreadable(error)):
                raise
            self.failed, self.timed_out = True, took_too_long(error) or lock_timed_out(error)
            line = "action=figures_unavailable database=%s error=%s: %s"
            logger.warning(
                line, self.using, type(error).__name__, one_line(error), exc_info=not is_of_database(error)
            )
            return None

    @cached_property
    def at(self) -> datetime:
        """The database's time."""
        return clock.read(self.using, self._now)

    def is_database(self, alias: str) -> bool:
        """Whether an alias names this database."""
        return alias in connections and address_of(alias) == address_of(self.using)

    def last(self, number: int, span: Span) -> range:
        """Return the last ``number`` minutes or hours, as the range that the tally's queries take."""
        return tally.steps(span, number, minute_of(self.at))

    # Workers and what they hold.

    @cached_property
    def workers(self) -> list[Worker]:
        """The live workers."""
        return lookups.live_workers(using=self.using, now=self.at)

    @cached_property
    def is_locked(self) -> bool:
        """Whether a transaction is holding SQLite's write lock. If so, this check takes a second."""
        return locks.write_lock_lasts(locks.BRIEF, using=self.using)

    @cached_property
    def leases(self) -> QuerySet[Lease]:
        """The running jobs, in the order of their index."""
        leases: QuerySet[Lease] = Lease.objects.using(self.using).only("queue", "worker", "lease_expires_at")
        return leases.order_by(by_instant("lease_expires_at"))

    @cached_property
    def holders(self) -> list[Any]:
        """The running jobs, with only the few columns that counting needs."""
        columns = ("id", "queue", "worker", "name", "started_at")
        return list(self.leases.only(*columns).values_list(*columns, named=True)[: self._bounds.waiting])

    @cached_property
    def running(self) -> Counter[str]:
        """The number of leases per queue."""
        return Counter(each.queue for each in self.holders)

    @cached_property
    def held(self) -> Counter[str]:
        """The number of leases per worker."""
        return Counter(each.worker for each in self.holders)

    def count_leases(self, worker: Worker) -> int:
        """Return how many leases a worker holds, even if ``lease_rows`` was truncated."""
        is_complete = len(self.holders) < self._bounds.waiting
        return self.held[worker.name] if is_complete else self.leases.filter(worker=worker.name).count()

    @cached_property
    def silent(self) -> list[Worker]:
        """The workers that hold leases and haven't been seen recently."""
        rows = lookups.workers_named(
            self.held.keys() - {each.name for each in self.workers}, using=self.using
        )
        return [each for each in rows.values() if seconds_between(each.seen_at, self.at) >= lookups.SILENCE]

    def without_workers(self, queues: Iterable[str]) -> list[str]:
        """Return those of ``queues`` that no live worker serves, sorted."""
        return sorted(queue for queue in queues if not any(each.serves(queue) for each in self.workers))

    def busy(self, worker: Worker) -> int:
        """Return the number of a worker's busy slots. The worker may have claimed more jobs than that."""
        return worker.concurrency - worker.free_slots(self.held[worker.name])

    @property
    def slots(self) -> tuple[int, int]:
        """The number of busy slots, and the total number of slots, of the live workers."""
        return sum(map(self.busy, self.workers)), sum(each.concurrency for each in self.workers)

    def running_longest(self, most: int) -> list[Lease]:
        """Return the jobs whose handlers started first."""
        started = self.leases.exclude(started_at=None).order_by("started_at")
        return list(started.only("name", "worker", "attempt", "unstarted", "started_at", "progress")[:most])

    @cached_property
    def movement(self) -> Movement:
        """Tells whether queues and running jobs are making progress."""
        return Movement(self.at, self.using)

    # Queues.

    @cached_property
    def paused(self) -> Pauses:
        """The paused queues and job names."""
        return pauses(names_of=discovery.names_of, using=self.using)

    @cached_property
    def heads(self) -> dict[str, tuple[float, list[int]]]:
        """For each queue with ready jobs, the age of its first job and its priorities."""
        return backlog.heads(self.at, using=self.using)

    @cached_property
    def _ages(self) -> dict[str, float | None]:
        due = {
            queue: age
            for queue, (age, _) in self.heads.items()
            if age >= 0 and queue not in self.paused.queues
        }
        return {
            queue: self._age_past_pauses(queue) if self.paused.names else age for queue, age in due.items()
        }

    def _age_past_pauses(self, queue: str) -> float | None:
        """Return the age of the queue's oldest due job whose name isn't paused.

        The result is negative if no such job is due, and None if the bounded read found only paused jobs.
        """
        found, is_all = [-1.0], True
        for priority in self.heads[queue][1]:
            jobs = ready_jobs(self.using).filter(queue=queue, priority=priority, due_at__lte=self.at)
            dues = jobs.order_by(by_instant("due_at")).values_list("due_at", flat=True)
            end = next(iter(dues[MOST : MOST + 1]), None)
            first = dues.filter(due_at__lte=end or self.at).exclude(name__in=self.paused.names)[:1]
            found += (seconds_between(due_at, self.at) for due_at in first)
            is_all &= end is None
        return max(found) if is_all or len(found) > 1 else None

    @cached_property
    def ages(self) -> dict[str, float]:
        """The wait of each queue's oldest due job, in seconds, unless a pause or a limit holds it."""
        ages = {queue: age for queue, age in self._ages.items() if age is not None and age >= 0}
        paused = self.paused
        free = (
            each for each in self.put_off if each.queue not in paused.queues and each.name not in paused.names
        )
        return lane_waits.with_lanes(_with_put_off(ages, free), self.lane_waits)

    @cached_property
    def ages_with_paused(self) -> dict[str, float]:
        """Like ``due_ages``, but paused ready jobs count too."""
        ages = {queue: age for queue, (age, _) in self.heads.items() if age >= 0}
        return lane_waits.with_lanes(_with_put_off(ages, self.put_off), self.lane_waits)

    @cached_property
    def lane_waits(self) -> list[Wait]:
        """The longest waits in lanes, for each queue, limit and cause."""
        return lane_waits.waits(self.at, self.paused, using=self.using) if self.limited_queues else []

    @cached_property
    def handed_back(self) -> list[unroutable.HandedBack]:
        """For each queue and name, the jobs that workers have handed back for longest."""
        return unroutable.longest(self.heads, self.limited_queues, self.at, using=self.using)

    @property
    def put_off(self) -> list[unroutable.HandedBack]:
        """The jobs of ``handed_back`` that count as late. Unroutable jobs have a separate rule."""
        return [each for each in self.handed_back if not each.is_unroutable]

    @property
    def buried(self) -> list[str]:
        """The queues in which the bounded read found only jobs with paused names."""
        return [queue for queue, age in self._ages.items() if age is None]

    def first_jobs(self, queue: str, *, most: int = MOST_READ, backwards: bool = False) -> list[Any]:
        """Return the first jobs of each priority of a queue, oldest first."""
        ready = ready_jobs(self.using).filter(queue=queue)
        ready = ready.order_by(by_instant("due_at", descending=backwards))
        rows = ready.values_list("id", "name", "due_at", "failures", named=True)
        _, priorities = self.heads.get(queue, (0, []))
        tracks = (rows.filter(priority=each)[:most] for each in priorities)
        return sorted(chain.from_iterable(tracks), key=lambda job: job.due_at)

    @cached_property
    def limited(self) -> Readable[Job]:
        """The jobs that wait under a limit, in the order of their index."""
        return waiting_jobs(self.using).filter(lane__gt="").order_by("queue", "lane")

    @cached_property
    def _limited_names(self) -> set[tuple[str, str]]:
        return set(backlog.names(self.limited, self._bounds.names))

    @cached_property
    def limited_queues(self) -> set[str]:
        """The queues with jobs under a limit."""
        return {queue for queue, _ in self._limited_names}

    @cached_property
    def waiting_names(self) -> set[tuple[str, str]]:
        """The (queue, name) pairs of the first jobs of each queue."""
        ready = ready_jobs(self.using).order_by("queue", "priority", "due_at")
        return {*backlog.names(ready, self._bounds.names), *self._limited_names}

    @cached_property
    def _waiting_queues(self) -> set[str]:
        """The queues with jobs that wait in lanes or for other jobs."""
        return set(queues_with_waiting(self.using))

    def queues(self, others: Iterable[str]) -> list[str]:
        """Return ``others`` and the queues with unfinished jobs, dead letters or a pause, by lateness."""
        dead = {queue for counts in self.dead.values() for queue in counts.by_queue}
        known = {*self.heads, *self._waiting_queues, *self.running, *self.paused.queues, *dead, *others}
        return sorted(known, key=lambda queue: (-(self.ages.get(queue, -1) // 60), queue))

    def backlogs(self, queues: Iterable[str]) -> dict[str, Backlog]:
        """Count the backlogs of several queues for a page.

        Once the due jobs in total reach the counting bound, each further queue gets a tenth of that bound.
        """
        found, due = {}, 0
        for queue in queues:
            found[queue] = self._count(queue, MOST if due < MOST else MOST // 10)
            due += found[queue].due.value
        return found

    def backlog(self, queue: str) -> Backlog:
        """Count a queue's waiting jobs."""
        if queue not in self._backlogs:
            self._backlogs[queue] = self._count(queue, self._bounds.due)
        return self._backlogs[queue]

    def _count(self, queue: str, most_due: int) -> Backlog:
        found, bounds = Backlog(), self._bounds
        if queue in self.heads:
            priorities = self.heads[queue][1]
            found = backlog.counted(
                queue, priorities, self.at, most_due=most_due, most_later=bounds.later, using=self.using
            )
        if queue in self._waiting_queues:
            after = count(waiting_jobs(self.using).filter(AFTER_OTHERS, queue=queue), bounds.waiting)
            limited = count(self.limited.filter(queue=queue), bounds.waiting)
            found = found._replace(
                limited=limited, after=after, held=self.held_by_failures.of(queue) if after else Number()
            )
        return found

    # Jobs that wait for other jobs.

    @cached_property
    def held_by_failures(self) -> Counts:
        """The jobs that wait for a failed parent."""
        if not self._waiting_queues:
            return Counts(Counter())
        return stuck_children.held(most=self._bounds.waiting, using=self.using)

    @cached_property
    def forgotten(self) -> stuck_children.Forgotten:
        """The children that wait although no parent holds them."""
        if not self._waiting_queues:
            return stuck_children.Forgotten([], {})
        return stuck_children.forgotten(self.at, most=self._bounds.children, using=self.using)

    @cached_property
    def key_waits(self) -> list[KeyWait]:
        """The due replacements that wait for an older job of their key."""
        if not self._waiting_queues:
            return []
        running = (each.id for each in self.holders)
        return key_waits.find(running, self.at, most_parents=self._bounds.children, using=self.using)

    @cached_property
    def sequence_waits(self) -> list[sequences.SequenceWait]:
        """The due jobs that wait for an earlier job of their sequence."""
        if not self._waiting_queues:
            return []
        return sequences.waits(
            waiting_jobs(self.using), self.at, most=self._bounds.children, using=self.using
        )

    # Schedules, RabbitMQ and the outbox.

    def schedules(self, declared: Callable[[], Mapping[str, ScheduleRule]]) -> list[Status]:
        """Return the most urgent schedules. ``declared`` returns the rules that this code declares."""
        if self._schedules is None:
            self._schedules = Survey(declared(), using=self.using, now=self.at).most_urgent()
        return self._schedules

    @cached_property
    def consumers(self) -> list[Consumer]:
        """The live consumers."""
        return [] if conf.value("RABBITMQ") is None else lookups.live_consumers(self.at, using=self.using)

    @cached_property
    def undelivered(self) -> messages.Unsent | None:
        """The oldest job that this database's outbox has not delivered, unless delivery is paused."""
        is_delivering = (
            OUTBOX in self.heads and OUTBOX not in self.paused.queues and DELIVER not in self.paused.names
        )
        return messages.oldest_job(OUTBOX, DELIVER, self.at, using=self.using) if is_delivering else None

    @cached_property
    def unsent(self) -> messages.Unsent | None:
        """The oldest message that RabbitMQ has not taken, unless messages are paused."""
        may_have_messages = MESSAGES in self.heads or conf.value("RABBITMQ") is not None
        is_paused = MESSAGES in self.paused.queues
        return messages.oldest(self.at, using=self.using) if may_have_messages and not is_paused else None

    # Failures.

    @cached_property
    def failures(self) -> dict[tally.Group, tuple[int, int]]:
        """Per job name and error: the failures in the last hour, and all attempts of that job name."""
        return tally.failures(self.last(60, Span.MINUTE), using=self.using)

    @cached_property
    def given_up(self) -> dict[tuple[str, str | None], list[UUID]]:
        """The ids of the newest dead letters, by job name and error. The error is None for a quarantine."""
        found = defaultdict(list)
        for state in sorted(GIVEN_UP):
            jobs = self._ended(state)
            for job_id, name, path in jobs.values_list("pk", "name", last_error_path())[:MOST_READ]:
                found[name, None if state is JobState.QUARANTINED else short_class(path or "")].append(job_id)
        return dict(found)

    @cached_property
    def more_given_up(self) -> bool:
        """Whether ``dead_by_error`` may be incomplete."""
        return sum(map(len, self.given_up.values())) >= MOST_READ

    @cached_property
    def dead(self) -> dict[JobState, Counts]:
        """The counts per queue of the newest dead-lettered jobs, and of the newest quarantined ones."""
        return {state: backlog.by_queue(self._ended(state), self._bounds.dead) for state in sorted(GIVEN_UP)}

    def dead_in(self, queue: str, state: JobState) -> Number:
        """Return the count from ``dead`` for one queue and state."""
        return self.dead[state].of(queue)

    def last_dead(self, queue: str | None = None) -> UUID | None:
        """Return the newest dead-lettered job, or else quarantined one, of a queue or of all."""
        for state, counts in self.dead.items():
            # Query only where ``dead`` has found a job, so that this read has the same bound.
            if counts.by_queue.get(queue) if queue is not None else counts.by_queue:
                jobs = self._ended(state) if queue is None else self._ended(state).filter(queue=queue)
                return jobs.values_list("pk", flat=True).first()
        return None

    def _ended(self, state: JobState) -> Readable[Job]:
        return Job.objects.using(self.using).filter(state=state.value).order_by("-finished_at")


def _with_put_off(ages: dict[str, float], jobs: Iterable[unroutable.HandedBack]) -> dict[str, float]:
    for job in jobs:
        ages[job.queue] = max(job.age, ages.get(job.queue, 0.0))
    return ages
