"""The current metrics of one database, for every page, endpoint and command that summarises them.

Every query is bounded, and ``Metrics.read`` gives each a timeout.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import datetime
from functools import cached_property
from itertools import chain
from typing import Any, NamedTuple
from uuid import UUID

from django.db import connections
from django.db.models import QuerySet

from django_backwave import conf, shards
from django_backwave.amqp import reads as messages
from django_backwave.base import tenants
from django_backwave.base.durations import seconds_between
from django_backwave.client import discovery
from django_backwave.core.bridge import DELIVER, MESSAGES, OUTBOX
from django_backwave.core.outcome import short_class_name
from django_backwave.core.states import GIVEN_UP, JobState
from django_backwave.core.tally import Span, minute_of
from django_backwave.features.schedules.decide import ScheduleRule
from django_backwave.features.schedules.reads import Status, StatusReader
from django_backwave.logs import get_logger
from django_backwave.models import Consumer, Job, Lease, Tally, Worker
from django_backwave.models.fields import timestamp_order
from django_backwave.models.readable import Readable, is_unreadable_error, skipping_unreadable
from django_backwave.monitoring.reads import backlog
from django_backwave.monitoring.reads.backlog import Backlog, QueueCounts
from django_backwave.monitoring.reads.waits import (
    backdated,
    key_waits,
    lane_waits,
    locks,
    sequences,
    stuck_children,
    unroutable,
    waiting_sample,
)
from django_backwave.monitoring.reads.waits.key_waits import KeyWait
from django_backwave.monitoring.reads.waits.lane_waits import LaneWait
from django_backwave.monitoring.reads.waits.stalls import StallDetector
from django_backwave.store.common.pending_jobs import ready_jobs, waiting_jobs
from django_backwave.store.database import clock
from django_backwave.store.database.aliases import database_identity
from django_backwave.store.database.errors import (
    is_database_error,
    is_lock_timeout,
    is_statement_timeout,
    one_line_message,
)
from django_backwave.store.database.locking import force_index
from django_backwave.store.database.timeouts import time_limit
from django_backwave.store.latches.queries import WAITS_FOR_OTHER_JOBS
from django_backwave.store.limits.lanes import queues_with_waiting_jobs
from django_backwave.store.operate.pause import Pauses, read_pauses
from django_backwave.store.reads import lookups, tally
from django_backwave.store.reads.failures import last_error_class_subquery
from django_backwave.store.reads.queues import MAX_COUNT, BoundedCount, count_up_to
from django_backwave.store.running.last_worker import read_last_signs_of_life

logger = get_logger("monitoring")

#: Seconds that one statement may take.
STATEMENT_TIMEOUT_SECONDS = 2.0

#: The maximum number of rows that a query reads from the dead letters, or from the front of a queue.
MAX_ROWS_READ = 1_000

#: With more queues than this, the small ones are counted together, instead of with statements of their own.
MAX_QUEUES_COUNTED_SINGLY = 100


class ReadBounds(NamedTuple):
    """The maximum number of rows that each query reads. The defaults suit an admin page."""

    due: int = MAX_COUNT  # due jobs, per queue
    later: int = 10_000  # jobs that are due later, per queue
    waiting: int = 10_000  # per queue, jobs behind a limit or a parent; in total, held jobs and running jobs
    dead: int = 10_000  # dead-lettered jobs, and the same number of quarantined jobs
    names: int = 200  # jobs per queue whose names are sampled
    children: int = 1_000  # children whose latches are checked, and the same number of parents


class Metrics:
    """The current numbers of one database: its workers, queues, waits and failures.

    Each property runs its query on first access. Access them inside ``read``, which sets a timeout.
    """

    def __init__(
        self,
        using: str,
        bounds: ReadBounds | None = None,
        *,
        is_main: bool = False,
        now: datetime | None = None,
    ) -> None:
        """With ``is_main``, treat ``using`` as the jobs' database, regardless of the settings."""
        self.using, self._bounds, self._now = using, bounds or ReadBounds(), now
        self.is_main = is_main or using == conf.jobs_database() or bool(shards.alias_if_sharded(using))
        self._backlogs: dict[str, Backlog] = {}
        self._schedules: list[Status] | None = None
        # By queue and seconds, the longest waits that were found behind backdated jobs.
        self.job_id_by_wait: dict[tuple[str, float], UUID] = {}
        # The concerns of each rule that has run to its end, because a page needs them in several places.
        self.concerns_by_rule: dict[str, list[Any]] = {}
        self.lacks_tables = False  # True for a secondary database without this package's tables
        self.failed = False
        self.timed_out = False

    def read[T](self, function: Callable[[], T]) -> T | None:
        """Call a function with a statement timeout. Return None if the function could not finish."""
        try:
            with time_limit(STATEMENT_TIMEOUT_SECONDS, self.using), skipping_unreadable():
                tables = connections[self.using].introspection.table_names
                with tenants.activated(None):  # django-tenants lists only the current schema's tables
                    self.lacks_tables = not self.is_main and Tally._meta.db_table not in tables()
                return None if self.lacks_tables else function()
        except Exception as error:
            if not (is_database_error(error) or is_unreadable_error(error)):
                raise
            self.failed, self.timed_out = True, is_statement_timeout(error) or is_lock_timeout(error)
            line = "action=figures_unavailable database=%s error=%s: %s"
            logger.warning(
                line,
                self.using,
                type(error).__name__,
                one_line_message(error),
                exc_info=not is_database_error(error),
            )
            return None

    @cached_property
    def at(self) -> datetime:
        """The database's time."""
        return clock.read(self.using, self._now)

    def is_same_database(self, alias: str) -> bool:
        """Whether an alias names this database."""
        return alias in connections and database_identity(alias) == database_identity(self.using)

    def recent_range(self, count: int, span: Span) -> range:
        """Return the last ``count`` minutes or hours as a range of minutes, for querying ``Tally``."""
        return tally.recent_period(span, count, minute_of(self.at))

    # Workers and what they hold.

    @cached_property
    def workers(self) -> list[Worker]:
        """The live workers."""
        return lookups.live_workers(using=self.using, now=self.at)

    @cached_property
    def seconds_without_worker(self) -> float:
        """The time since a worker was alive. Infinite if unknown, as it is without ``max_without_worker``."""
        if self.workers:
            return 0.0
        times = read_last_signs_of_life(using=self.using) if conf.allowed_worker_gap() else []
        # Take the absolute value, so that a timestamp from a clock that was ahead can't silence alerts.
        return min((abs(seconds_between(at, self.at)) for at in times), default=math.inf)

    @property
    def is_between_workers(self) -> bool:
        """Whether no worker is alive, but for no longer than ``max_without_worker`` allows."""
        return not self.workers and self.seconds_without_worker <= conf.threshold("max_without_worker", None)

    @cached_property
    def is_locked(self) -> bool:
        """Whether a transaction is holding SQLite's write lock. If so, this check takes a second."""
        return locks.is_write_lock_held_for(locks.MIN_LOCK_SECONDS, using=self.using)

    @cached_property
    def leases(self) -> QuerySet[Lease]:
        """The running jobs, sorted by the end of their lease, so that queries use that column's index."""
        leases: QuerySet[Lease] = Lease.objects.using(self.using).only("queue", "worker", "lease_expires_at")
        return leases.order_by(timestamp_order("lease_expires_at"))

    @cached_property
    def lease_rows(self) -> list[Any]:
        """The running jobs, with only the few columns that counting needs."""
        columns = ("id", "queue", "worker", "name", "started_at")
        return list(self.leases.only(*columns).values_list(*columns, named=True)[: self._bounds.waiting])

    @cached_property
    def running(self) -> Counter[str]:
        """The number of leases per queue."""
        return Counter(each.queue for each in self.lease_rows)

    @cached_property
    def leases_by_worker(self) -> Counter[str]:
        """The number of leases per worker."""
        return Counter(each.worker for each in self.lease_rows)

    def count_leases(self, worker: Worker) -> int:
        """Return how many leases a worker holds. Runs a query if ``lease_rows`` doesn't have all leases."""
        is_complete = len(self.lease_rows) < self._bounds.waiting
        return (
            self.leases_by_worker[worker.name]
            if is_complete
            else self.leases.filter(worker=worker.name).count()
        )

    @cached_property
    def silent_workers(self) -> list[Worker]:
        """The workers that hold leases and haven't been seen recently."""
        rows = lookups.workers_named(
            self.leases_by_worker.keys() - {each.name for each in self.workers}, using=self.using
        )
        return [
            each
            for each in rows.values()
            if seconds_between(each.seen_at, self.at) >= lookups.MAX_SILENCE_SECONDS
        ]

    def queues_without_workers(self, queues: Iterable[str]) -> list[str]:
        """Return those of ``queues`` that no live worker serves, sorted."""
        return sorted(queue for queue in queues if not any(each.serves(queue) for each in self.workers))

    def busy_slots(self, worker: Worker) -> int:
        """Return the number of a worker's busy slots, which can be lower than its number of claimed jobs."""
        return worker.concurrency - worker.free_slots(self.leases_by_worker[worker.name])

    @property
    def slots(self) -> tuple[int, int]:
        """The number of busy slots, and the total number of slots, of the live workers."""
        return sum(map(self.busy_slots, self.workers)), sum(each.concurrency for each in self.workers)

    def longest_running_jobs(self, limit: int) -> list[Lease]:
        """Return the jobs whose handlers started first."""
        started = self.leases.exclude(started_at=None).order_by("started_at")
        return list(started.only("name", "worker", "attempt", "unstarted", "started_at", "progress")[:limit])

    @cached_property
    def stall_detector(self) -> StallDetector:
        """The detector that tells whether queues and running jobs are making progress."""
        return StallDetector(self.at, self.using)

    # Queues.

    @cached_property
    def paused(self) -> Pauses:
        """The paused queues and job names."""
        return read_pauses(names_of=discovery.name_and_aliases, using=self.using)

    @cached_property
    def ready_queues(self) -> dict[str, tuple[float, list[int]]]:
        """For each queue with ready jobs: its longest wait in seconds, and its priorities."""
        found = backlog.read_queue_due_ages(self.at, using=self.using)
        due = [(queue, each) for queue, (age, priorities) in found.items() if age > 0 for each in priorities]
        queues = backdated.find_queues_led_by_backdated_jobs(due, using=self.using)
        most = backdated.rows_per_range(sum(queue in queues for queue, _ in due))
        for queue in queues:
            priorities = found[queue][1]
            ages = [self._search_longest_wait(queue, each, most) for each in priorities]
            found[queue] = max(ages), priorities
        return found

    def _search_longest_wait(
        self, queue: str, priority: int, limit: int, skip_names: Collection[str] = ()
    ) -> float:
        """Return the longest wait of ready jobs that may be backdated, or 0 if none of them is due."""
        jobs = ready_jobs(self.using).filter(queue=queue, priority=priority)
        with force_index("backwave_claim", self.using):
            wait = backdated.find_longest_wait(jobs, self.at, limit=limit, skip_names=skip_names)
        if wait is None:
            return 0.0
        age = seconds_between(wait.since, self.at)
        if wait.name not in self.paused.names:
            self.job_id_by_wait[queue, age] = wait.job_id
        return age

    @cached_property
    def _unpaused_due_ages(self) -> dict[str, float | None]:
        due = {
            queue: age
            for queue, (age, _) in self.ready_queues.items()
            if age >= 0 and queue not in self.paused.queues
        }
        return {
            queue: self._oldest_unpaused_age(queue) if self.paused.names else age
            for queue, age in due.items()
        }

    def _oldest_unpaused_age(self, queue: str) -> float | None:
        """Return the age of the queue's oldest due job whose name isn't paused.

        The result is negative if no such job is due. It is None if the queue has more due jobs than are
        read, and all that were read are paused.
        """
        found, is_all = [-1.0], True
        for priority in self.ready_queues[queue][1]:
            jobs = ready_jobs(self.using).filter(queue=queue, priority=priority, due_at__lte=self.at)
            dues = jobs.order_by(timestamp_order("due_at")).values_list("due_at", flat=True)
            end = next(iter(dues[MAX_COUNT : MAX_COUNT + 1]), None)
            first = dues.filter(due_at__lte=end or self.at).exclude(name__in=self.paused.names)
            for due_at, enqueued_at in first.values_list("due_at", "enqueued_at")[:1]:
                found.append(backdated.seconds_waited(due_at, enqueued_at, self.at))
                if seconds_between(due_at, enqueued_at) > 0:
                    most = backdated.rows_per_range(len(self.ready_queues))
                    found.append(self._search_longest_wait(queue, priority, most, self.paused.names))
            is_all &= end is None
        return max(found) if is_all or len(found) > 1 else None

    @cached_property
    def due_ages(self) -> dict[str, float]:
        """The seconds that each queue's oldest due job has waited, ignoring jobs behind a pause or limit."""
        ages = {queue: age for queue, age in self._unpaused_due_ages.items() if age is not None and age >= 0}
        paused = self.paused
        free = (
            each
            for each in self.released_routable_jobs
            if each.queue not in paused.queues and each.name not in paused.names
        )
        return lane_waits.merge_lane_waits_into_due_ages(
            _merge_released_job_ages(ages, free), self.lane_waits
        )

    @cached_property
    def due_ages_with_paused(self) -> dict[str, float]:
        """The seconds that each queue's oldest due job has waited, including jobs that are paused."""
        ages = {queue: age for queue, (age, _) in self.ready_queues.items() if age >= 0}
        return lane_waits.merge_lane_waits_into_due_ages(
            _merge_released_job_ages(ages, self.released_routable_jobs), self.lane_waits
        )

    @cached_property
    def lane_waits(self) -> list[LaneWait]:
        """The longest waits in lanes, for each queue, limit and cause."""
        return (
            lane_waits.find_longest_waits(self.at, self.paused, using=self.using)
            if self.queues_with_lanes
            else []
        )

    @cached_property
    def lane_waits_with_paused(self) -> list[LaneWait]:
        """Like ``lane_waits``, but including the jobs that are paused."""
        if not (self.queues_with_lanes and any(self.paused)):
            return self.lane_waits
        return lane_waits.find_longest_waits(self.at, Pauses(frozenset(), frozenset()), using=self.using)

    @cached_property
    def oldest_released_jobs(self) -> list[unroutable.ReleasedJob]:
        """For each queue and job name, the job that workers have kept returning to the queue for longest."""
        return unroutable.find_oldest_released_jobs(
            self.ready_queues, self.queues_with_lanes, self.at, using=self.using
        )

    @cached_property
    def released_routable_jobs(self) -> list[unroutable.ReleasedJob]:
        """The jobs that workers keep returning to the queue, except unroutable ones. They count as late."""
        return [each for each in self.oldest_released_jobs if not each.is_unroutable]

    @cached_property
    def queues_full_of_paused_jobs(self) -> list[str]:
        """The queues with so many paused jobs at their front that no unpaused job was found."""
        return [queue for queue, age in self._unpaused_due_ages.items() if age is None]

    def first_ready_jobs(
        self, queue: str, *, most: int = MAX_ROWS_READ, backwards: bool = False
    ) -> list[Any]:
        """Return the first ``most`` ready jobs of each priority in a queue, sorted by due time.

        With ``backwards``, take the last jobs of each priority instead.
        """
        ready = ready_jobs(self.using).filter(queue=queue)
        ready = ready.order_by(timestamp_order("due_at", descending=backwards))
        rows = ready.values_list("id", "name", "due_at", "failures", named=True)
        _, priorities = self.ready_queues.get(queue, (0, []))
        by_priority = (rows.filter(priority=each)[:most] for each in priorities)
        return sorted(chain.from_iterable(by_priority), key=lambda job: job.due_at)

    @cached_property
    def jobs_waiting_in_lanes(self) -> Readable[Job]:
        """The jobs that wait under a limit, sorted by queue and lane so that queries use their index."""
        return waiting_jobs(self.using).filter(lane__gt="").order_by("queue", "lane")

    @cached_property
    def _job_names_waiting_in_lanes(self) -> set[tuple[str, str]]:
        return set(backlog.sample_job_names(self.jobs_waiting_in_lanes, self._bounds.names))

    @cached_property
    def queues_with_lanes(self) -> set[str]:
        """The queues that have jobs waiting under a limit."""
        return {queue for queue, _ in self._job_names_waiting_in_lanes}

    @cached_property
    def waiting_job_names(self) -> set[tuple[str, str]]:
        """The (queue, job name) pairs in a sample of each queue's ready jobs and jobs behind a limit."""
        ready = ready_jobs(self.using).order_by("queue", "priority", "due_at")
        return {*backlog.sample_job_names(ready, self._bounds.names), *self._job_names_waiting_in_lanes}

    @cached_property
    def _waiting_queues(self) -> set[str]:
        """The queues with jobs that wait in lanes or for other jobs."""
        return set(queues_with_waiting_jobs(self.using))

    def queues(self, extra_queues: Iterable[str]) -> list[str]:
        """Return the queues with unfinished jobs, dead letters or a pause, together with ``extra_queues``.

        The queues whose oldest due job has waited longest come first.
        """
        dead = {queue for counts in self.dead.values() for queue in counts.by_queue}
        known = {
            *self.ready_queues,
            *self._waiting_queues,
            *self.running,
            *self.paused.queues,
            *dead,
            *extra_queues,
        }
        return sorted(known, key=lambda queue: (-(self.due_ages.get(queue, -1) // 60), queue))

    def backlogs(self, queues: Iterable[str]) -> dict[str, Backlog]:
        """Count the waiting jobs of several queues for an admin page.

        To limit the page's cost, after ``MAX_COUNT`` due jobs in total, each further queue is counted only
        up to a tenth of that number.
        """
        found, due = {}, 0
        for queue in queues:
            found[queue] = self._count_backlog(queue, MAX_COUNT if due < MAX_COUNT else MAX_COUNT // 10)
            due += found[queue].due.value
        return found

    def backlog(self, queue: str) -> Backlog:
        """Count a queue's waiting jobs, for a caller that asks about all queues."""
        if queue not in self._backlogs:
            small = self._small_backlogs.get(queue)
            self._backlogs[queue] = (
                self._with_held(queue, small) if small else self._count_backlog(queue, self._bounds.due)
            )
        return self._backlogs[queue]

    @cached_property
    def _small_backlogs(self) -> dict[str, Backlog]:
        queues, bounds = {*self.ready_queues, *self._waiting_queues}, self._bounds
        if len(queues) <= MAX_QUEUES_COUNTED_SINGLY:
            return {}
        most = min(bounds.due, bounds.later, bounds.waiting)
        return backlog.count_small_queues(queues, self.at, most=most, using=self.using)

    def _with_held(self, queue: str, found: Backlog) -> Backlog:
        return found._replace(held=self.behind_failed_parents.for_queue(queue)) if found.after else found

    def _count_backlog(self, queue: str, most_due: int) -> Backlog:
        found, bounds = Backlog(), self._bounds
        if queue in self.ready_queues:
            priorities = self.ready_queues[queue][1]
            found = backlog.count_ready_jobs(
                queue, priorities, self.at, most_due=most_due, most_later=bounds.later, using=self.using
            )
        if queue in self._waiting_queues:
            after = count_up_to(
                waiting_jobs(self.using).filter(WAITS_FOR_OTHER_JOBS, queue=queue), bounds.waiting
            )
            limited = count_up_to(self.jobs_waiting_in_lanes.filter(queue=queue), bounds.waiting)
            found = self._with_held(queue, found._replace(limited=limited, after=after))
        return found

    # Jobs that wait for other jobs.

    @cached_property
    def behind_failed_parents(self) -> QueueCounts:
        """The number of jobs per queue that wait for a failed parent."""
        if not self._waiting_queues:
            return QueueCounts(Counter())
        return stuck_children.count_jobs_behind_failures(limit=self._bounds.waiting, using=self.using)

    @cached_property
    def _waiting_sample(self) -> waiting_sample.WaitingSample:
        """The jobs that the rules for parents, keys and sequences examine."""
        most = self._bounds.children
        sample = waiting_sample.sample_waiting_jobs(self._waiting_queues, limit=most, using=self.using)
        if not sample.more:
            return sample
        next_jobs = sequences.sample_next_jobs(self.leases, limit=most, using=self.using)
        return sample._replace(jobs=list(dict.fromkeys(sample.jobs + next_jobs)))

    @cached_property
    def stuck_child_jobs(self) -> stuck_children.StuckChildJobs:
        """The jobs that still wait, although their parents have ended or are gone."""
        if not self._waiting_queues:
            return stuck_children.StuckChildJobs([], {})
        return stuck_children.find_stuck_child_jobs(self._waiting_sample, self.at, using=self.using)

    @cached_property
    def key_waits(self) -> list[KeyWait]:
        """The due jobs that wait for an older job with the same unique key."""
        if not self._waiting_queues:
            return []
        running = (each.id for each in self.lease_rows)
        found = key_waits.find_waits(running, self.at, most_parents=self._bounds.children, using=self.using)
        # The parents of other workflows may have filled that search, so also start from the waiting jobs.
        keyed = {job.id for job in self._waiting_sample.jobs if job.key is not None and not job.sequence}
        unexamined = keyed.difference(wait.job_id for wait in found)
        return found + key_waits.waits_of_jobs(unexamined, self.at, using=self.using)

    @cached_property
    def sequence_waits(self) -> list[sequences.SequenceWait]:
        """The due jobs that wait for an earlier job of their sequence."""
        if not self._waiting_queues:
            return []
        return sequences.find_waits(self._waiting_sample.jobs, self.at, using=self.using)

    # Schedules, RabbitMQ and the outbox.

    def schedules(self, declared: Callable[[], Mapping[str, ScheduleRule]]) -> list[Status]:
        """Return the most urgent schedules. ``declared`` returns the rules that this code declares."""
        if self._schedules is None:
            self._schedules = StatusReader(declared(), using=self.using, now=self.at).most_urgent_statuses()
        return self._schedules

    @cached_property
    def consumers(self) -> list[Consumer]:
        """The live consumers."""
        return [] if conf.value("RABBITMQ") is None else lookups.live_consumers(self.at, using=self.using)

    @cached_property
    def undelivered(self) -> messages.OldestUnsent | None:
        """The oldest job that this database's outbox has not delivered, unless delivery is paused."""
        is_delivering = (
            OUTBOX in self.ready_queues
            and OUTBOX not in self.paused.queues
            and DELIVER not in self.paused.names
        )
        return (
            messages.oldest_ready_job(OUTBOX, DELIVER, self.at, using=self.using) if is_delivering else None
        )

    @cached_property
    def unsent(self) -> messages.OldestUnsent | None:
        """The oldest message that RabbitMQ has not taken, unless messages are paused."""
        may_have_messages = MESSAGES in self.ready_queues or conf.value("RABBITMQ") is not None
        is_paused = MESSAGES in self.paused.queues
        return (
            messages.oldest_unsent(self.at, using=self.using) if may_have_messages and not is_paused else None
        )

    # Failures.

    @cached_property
    def failures(self) -> dict[tally.FailureGroup, tuple[int, int]]:
        """Per job name and error: the failures in the last hour, and all attempts of that job name."""
        return tally.failures_by_group(self.recent_range(60, Span.MINUTE), using=self.using)

    @cached_property
    def dead_by_error(self) -> dict[tuple[str, str | None], list[UUID]]:
        """The ids of the newest dead letters, by job name and error. The error is None for a quarantine."""
        found = defaultdict(list)
        for state in sorted(GIVEN_UP):
            jobs = self._newest_jobs_in_state(state)
            for job_id, name, path in jobs.values_list("pk", "name", last_error_class_subquery())[
                :MAX_ROWS_READ
            ]:
                found[name, None if state is JobState.QUARANTINED else short_class_name(path or "")].append(
                    job_id
                )
        return dict(found)

    @cached_property
    def has_more_dead_letters(self) -> bool:
        """Whether ``dead_by_error`` may be incomplete."""
        return sum(map(len, self.dead_by_error.values())) >= MAX_ROWS_READ

    @cached_property
    def dead(self) -> dict[JobState, QueueCounts]:
        """The counts per queue of the newest dead-lettered jobs, and of the newest quarantined ones."""
        return {
            state: backlog.count_by_queue(self._newest_jobs_in_state(state), self._bounds.dead)
            for state in sorted(GIVEN_UP)
        }

    def dead_count(self, queue: str, state: JobState) -> BoundedCount:
        """Return the number of a queue's dead-lettered or quarantined jobs, depending on ``state``."""
        return self.dead[state].for_queue(queue)

    def newest_dead_id(self, queue: str | None = None) -> UUID | None:
        """Return the id of the newest dead-lettered job, or else quarantined job, optionally of one queue."""
        for state, counts in self.dead.items():
            # Query only if the counts show a match. Otherwise the query could scan all jobs in this state.
            if counts.by_queue.get(queue) if queue is not None else counts.by_queue:
                jobs = (
                    self._newest_jobs_in_state(state)
                    if queue is None
                    else self._newest_jobs_in_state(state).filter(queue=queue)
                )
                return jobs.values_list("pk", flat=True).first()
        return None

    def _newest_jobs_in_state(self, state: JobState) -> Readable[Job]:
        return Job.objects.using(self.using).filter(state=state.value).order_by("-finished_at")


def _merge_released_job_ages(
    ages: dict[str, float], jobs: Iterable[unroutable.ReleasedJob]
) -> dict[str, float]:
    for job in jobs:
        ages[job.queue] = max(job.age, ages.get(job.queue, 0.0))
    return ages
