"""Tells work that is busy from work that stands still. It reads nothing until a wait has become long."""

from collections import defaultdict
from collections.abc import Hashable
from datetime import datetime
from functools import cached_property
from uuid import UUID

from django_backwave import conf
from django_backwave.base.durations import seconds_between
from django_backwave.client.notes import Progress
from django_backwave.core.limits import Gate
from django_backwave.core.tally import minute_of
from django_backwave.models import Lease
from django_backwave.monitoring.reads import limits
from django_backwave.store.reads import tally

#: The most running jobs that are read.
MOST_RUNS = 10_000

#: A job counts as moving until it has run for so many times the average of its name.
USUAL = 2.0


class Movement:
    """Work moves if, within its queue's ``max_standstill``, a job has started, ended or reported progress."""

    def __init__(self, at: datetime, using: str) -> None:
        self._at, self._using = at, using
        self._ends: dict[float, dict[str, tally.Work]] = {}

    def of_queue(self, queue: str, waited: float, *, only_successes: bool = False) -> bool:
        """Whether a queue moves. ``only_successes``: its jobs are put off again and again in an outage."""
        if waited <= (most := conf.threshold("max_standstill", queue)):
            return True
        if most not in self._ends:
            now = minute_of(self._at)
            period = range(int((self._at.timestamp() - most) // 60), now + 1)
            self._ends[most] = tally.by_queue(period, using=self._using)
        work = self._ends[most].get(queue)
        return bool(work and work.done) if only_successes else bool(work) or self._is_alive(queue, most)

    def of_gate(self, gate: Gate, queue: str, waited: float) -> bool:
        """Whether the jobs that pass a limit's gate move."""
        most = conf.threshold("max_standstill", queue)
        if waited <= most or any(self._at.timestamp() - each.fence / 1e6 <= most for each in gate.places):
            return True
        return any(self._is_alive(job_id, most) for job_id in self._holders[gate.row.key])

    def of_job(self, job_id: UUID, queue: str) -> bool:
        """Whether a running job moves."""
        return self._is_alive(job_id, conf.threshold("max_standstill", queue))

    def _is_alive(self, what: Hashable, most: float) -> bool:
        return what in self._quiet and self._quiet[what] <= most

    @cached_property
    def _quiet(self) -> dict[Hashable, float]:
        """The seconds since the last sign of life, by running job and by queue."""
        leases = Lease.objects.using(self._using).live(self._at).filter(started_at__isnull=False)
        jobs = list(leases.only("name", "queue", "started_at", "progress")[:MOST_RUNS])
        usual = tally.mean_run_times({job.name for job in jobs}, using=self._using)
        found: dict[Hashable, float] = {}
        for job in jobs:
            quiet = seconds_between(job.started_at or self._at, self._at) - USUAL * usual.get(job.name, 0.0)
            if (progress := Progress.read(job.progress)) and progress.at:
                quiet = min(quiet, seconds_between(progress.at, self._at))
            found[job.pk], found[job.queue] = quiet, min(quiet, found.get(job.queue, quiet))
        return found

    @cached_property
    def _holders(self) -> defaultdict[str, list[UUID | None]]:
        found = defaultdict(list)
        for gate, job_id in limits.held(using=self._using).values_list("gate", "job_id")[:MOST_RUNS]:
            found[gate].append(job_id)
        return found
