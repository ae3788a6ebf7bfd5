"""The present numbers of one database, for the overview, the metrics and the health check.

Every read is bounded, and ``Figures.read`` gives each a time limit.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from datetime import datetime
from functools import cached_property
from itertools import chain
from typing import Any
from uuid import UUID

from django.db import connections
from django.db.models import Count, QuerySet

from django_backwave import conf
from django_backwave.core.bridge import MESSAGES
from django_backwave.core.outcome import short_class
from django_backwave.core.states import GIVEN_UP, JobState
from django_backwave.core.tally import Span, minute_of
from django_backwave.durations import seconds_between
from django_backwave.logs import get_logger
from django_backwave.models import Job, Lease, Tally, Worker
from django_backwave.models.fields import by_instant
from django_backwave.models.readable import is_unreadable
from django_backwave.store.database import clock
from django_backwave.store.database.errors import is_of_database, lock_timed_out, one_line, took_too_long
from django_backwave.store.database.timeouts import time_limit
from django_backwave.store.operate.pause import Pauses, pauses
from django_backwave.store.orders import ready_jobs, waiting_jobs
from django_backwave.store.reads import backlog, lane_waits, messages, monitor, tally
from django_backwave.store.reads.failures import last_error_path
from django_backwave.store.reads.lane_waits import Wait
from django_backwave.store.reads.queues import MOST, MOST_RUNNING, count

logger = get_logger("monitoring")

#: Seconds that one statement may take.
TIME_LIMIT = 2.0

#: The most rows that are read of given-up jobs, and at the head of a queue.
MOST_READ = 1_000


class Figures:
    """Reads each number when it is first asked for. Ask only inside ``read``."""

    def __init__(self, using: str) -> None:
        self.using = using
        self.is_main = using == conf.jobs_database()
        self.absent = False  # another database that does not have our tables
        self.failed = False
        self.timed_out = False

    def read[T](self, reading: Callable[[], T]) -> T | None:
        """Call a function under the time limit. Return None if it could not finish."""
        try:
            with time_limit(TIME_LIMIT, self.using):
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
        return clock.read(self.using)

    def last(self, number: int, span: Span) -> range:
        """Return the last minutes or hours, as the tally's reads take them."""
        return tally.steps(span, number, minute_of(self.at))

    # Workers and what they hold.

    @cached_property
    def workers(self) -> list[Worker]:
        """The live workers."""
        return monitor.live_workers(using=self.using, now=self.at)

    @cached_property
    def leases(self) -> QuerySet[Lease]:
        """The running jobs, in the order of their index."""
        leases: QuerySet[Lease] = Lease.objects.using(self.using).order_by(by_instant("lease_expires_at"))
        return leases

    @cached_property
    def _holders(self) -> list[tuple[str, str]]:
        return list(self.leases.values_list("queue", "worker")[:MOST_RUNNING])

    @cached_property
    def running(self) -> Counter[str]:
        """The leases of each queue."""
        return Counter(queue for queue, _ in self._holders)

    @cached_property
    def held(self) -> Counter[str]:
        """The leases of each worker."""
        return Counter(worker for _, worker in self._holders)

    @cached_property
    def silent(self) -> list[Worker]:
        """The workers that hold leases and have not been seen lately."""
        rows = monitor.workers_named(
            self.held.keys() - {each.name for each in self.workers}, using=self.using
        )
        return [each for each in rows.values() if seconds_between(each.seen_at, self.at) >= monitor.SILENCE]

    def busy(self, worker: Worker) -> int:
        """Return a worker's slots in use. It may have claimed more jobs than that."""
        return min(self.held[worker.name], worker.concurrency)

    @property
    def slots(self) -> tuple[int, int]:
        """The busy slots of live workers, and all of them."""
        return sum(map(self.busy, self.workers)), sum(each.concurrency for each in self.workers)

    def running_longest(self, most: int) -> list[Lease]:
        """Return the jobs whose handlers started first."""
        started = self.leases.exclude(started_at=None).order_by("started_at")
        return list(started.only("name", "worker", "attempt", "started_at", "progress")[:most])

    # Queues.

    @cached_property
    def paused(self) -> Pauses:
        """The paused queues and job names."""
        return pauses(using=self.using)

    @cached_property
    def heads(self) -> dict[str, tuple[float, list[int]]]:
        """The queues with ready jobs: the age of the first, and their priorities."""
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
        """Return the age of the oldest job that may run: negative if none is due, None if out of reach."""
        first = self.first_jobs(queue, most=1)
        if first and first[0].name in self.paused.names:
            first = self.first_jobs(queue)
        due = [job for job in first if seconds_between(job.due_at, self.at) >= 0]
        ages = [seconds_between(job.due_at, self.at) for job in due if job.name not in self.paused.names]
        return max(ages, default=None if len(due) >= MOST_READ else -1.0)

    @cached_property
    def ages(self) -> dict[str, float]:
        """The wait of each queue's oldest due job, in seconds, unless a pause or a limit holds it."""
        ages = {queue: age for queue, age in self._ages.items() if age is not None and age >= 0}
        return lane_waits.with_lanes(ages, self.lane_waits)

    @cached_property
    def lane_waits(self) -> list[Wait]:
        """The longest waits in lanes, for each queue, limit and cause."""
        return lane_waits.waits(self.at, self.paused, using=self.using) if self._limited_queues else []

    @property
    def buried(self) -> list[str]:
        """The queues in which all jobs that were read have paused names."""
        return [queue for queue, age in self._ages.items() if age is None]

    def first_jobs(self, queue: str, *, most: int = MOST_READ, backwards: bool = False) -> list[Any]:
        """Return the first jobs of each priority of a queue, oldest first."""
        ready = (
            ready_jobs(self.using).filter(queue=queue).order_by(by_instant("due_at", descending=backwards))
        )
        rows = ready.values_list("id", "name", "due_at", "failures", named=True)
        _, priorities = self.heads.get(queue, (0, []))
        tracks = (rows.filter(priority=each)[:most] for each in priorities)
        return sorted(chain.from_iterable(tracks), key=lambda job: job.due_at)

    @cached_property
    def limited(self) -> QuerySet[Job]:
        """The jobs that wait under a limit, in the order of their index."""
        return waiting_jobs(self.using).filter(lane__gt="").order_by("queue", "lane")

    @cached_property
    def _limited_names(self) -> set[tuple[str, str]]:
        return set(backlog.samples(self.limited))

    @cached_property
    def _limited_queues(self) -> set[str]:
        return {queue for queue, _ in self._limited_names}

    @cached_property
    def waiting_names(self) -> set[tuple[str, str]]:
        """Queue and name of the first jobs of each queue."""
        ready = ready_jobs(self.using).order_by("queue", "priority", "due_at")
        return {*backlog.samples(ready), *self._limited_names}

    @cached_property
    def unserved(self) -> list[tuple[str, str | None]]:
        """Queues with due jobs and no worker, and with a name those whose workers don't know that name."""
        due = (self.ages.keys() | self._limited_queues) - self.paused.queues
        found: list[tuple[str, str | None]] = [
            (queue, None) for queue in sorted(due) if not any(each.serves(queue) for each in self.workers)
        ]
        for queue, name in sorted(self.waiting_names):
            serving = [each for each in self.workers if each.serves(queue)]
            is_paused = queue in self.paused.queues or name in self.paused.names
            if serving and not is_paused and not any(name in each.names for each in serving):
                found.append((queue, name))
        return found

    def queues(self, others: Iterable[str]) -> list[str]:
        """Return the queues that have unfinished jobs or a pause, and these others; the latest first."""
        known = {*self.heads, *self._limited_queues, *self.running, *self.paused.queues, *others}
        return sorted(known, key=lambda queue: (-(self.ages.get(queue, -1) // 60), queue))

    def backlogs(self, queues: Iterable[str]) -> dict[str, backlog.Backlog]:
        """Count for a page. Once ``MOST`` due jobs are counted, the other queues get a tenth of that."""
        found, due = {}, 0
        for queue in queues:
            found[queue] = self.backlog(queue, MOST if due < MOST else MOST // 10)
            due += found[queue].due.value
        return found

    def backlog(self, queue: str, most_due: int = MOST) -> backlog.Backlog:
        """Count a queue's waiting jobs."""
        found = backlog.Backlog()
        if queue in self.heads:
            found = backlog.counted(queue, self.heads[queue][1], self.at, most_due=most_due, using=self.using)
        if queue in self._limited_queues:
            found = found._replace(limited=count(self.limited.filter(queue=queue), backlog.MOST_LATER))
        return found

    @cached_property
    def unsent(self) -> messages.Unsent | None:
        """The oldest message that RabbitMQ has not taken, unless messages are paused."""
        may_wait = MESSAGES in self.heads or conf.value("RABBITMQ") is not None
        is_paused = MESSAGES in self.paused.queues
        return messages.oldest(self.at, using=self.using) if may_wait and not is_paused else None

    # Failures.

    @cached_property
    def failures(self) -> dict[tally.Group, tuple[int, int]]:
        """Each group's failures in the last hour, and all tries of its job."""
        return tally.failures(self.last(60, Span.MINUTE), using=self.using)

    @cached_property
    def given_up(self) -> dict[tuple[str, str | None], list[UUID]]:
        """The newest jobs given up in the last 24 hours, by name and error; None stands for a quarantine."""
        found = defaultdict(list)
        for state in sorted(GIVEN_UP):
            jobs = self._ended(state).filter(finished_at__gt=clock.after(self.at, -24 * 3600))
            for job_id, name, path in jobs.values_list("pk", "name", last_error_path())[:MOST_READ]:
                found[name, None if state is JobState.QUARANTINED else short_class(path or "")].append(job_id)
        return dict(found)

    @cached_property
    def more_given_up(self) -> bool:
        """Whether ``given_up`` may lack some."""
        return sum(map(len, self.given_up.values())) >= MOST_READ

    def dead(self) -> Counter[tuple[str, JobState]] | None:
        """Count all given-up jobs by queue and state. None if there are too many: a part would mislead."""
        if any(count(self._ended(state), MOST).more for state in GIVEN_UP):
            return None
        by_queue = {
            state: self._ended(state).order_by().values_list("queue").annotate(all=Count("*"))
            for state in GIVEN_UP
        }
        return Counter({(queue, state): number for state, rows in by_queue.items() for queue, number in rows})

    def _ended(self, state: JobState) -> QuerySet[Job]:
        return Job.objects.using(self.using).filter(state=state.value).order_by("-finished_at")
