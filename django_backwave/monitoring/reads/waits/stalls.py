"""Tells whether a long wait is caused by workers that are busy, or by jobs that are stuck."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from datetime import datetime
from functools import cached_property
from uuid import UUID

from django_backwave import conf
from django_backwave.base.durations import seconds_between
from django_backwave.core.limiting.limits import Gate
from django_backwave.core.tally import minute_of
from django_backwave.models import Lease, Worker
from django_backwave.monitoring.reads.waits import limits, progress
from django_backwave.store.common.pending_jobs import ready_jobs, ready_priorities, waiting_jobs
from django_backwave.store.reads import lookups, tally

#: The maximum number of running jobs that are read.
MAX_RUNNING_JOBS = 10_000

#: A job is never considered stalled before it has run for this multiple of its job name's mean run time.
USUAL_RUN_TIME_FACTOR = 2.0


class StallDetector:
    """Tells whether queues, limits and running jobs are making progress.

    A running job is *stalled* if it has shown no progress for its queue's ``max_standstill``, and has taken
    far longer than usual. A stalled job without a timeout is *hung*.
    A queue makes progress if one of its jobs has ended within ``max_standstill``, or its running jobs do.
    Running jobs make progress as a group unless all of them are stalled, or most of them are hung.
    So one active job can't hide nine that hang, and a few slow jobs among active ones raise no alarm.
    """

    def __init__(self, at: datetime, using: str) -> None:
        self._at, self._using = at, using
        self._work_by_threshold: dict[float, dict[str, tally.RunStats]] = {}

    def is_queue_progressing(self, queue: str, waited: float, *, only_successes: bool = False) -> bool:
        """Whether a queue makes progress, or only waits because ``--strict`` workers prefer another queue.

        With ``only_successes``, only jobs that succeed count as progress. Use it for queues whose jobs keep
        being postponed during an outage.
        """
        if waited <= conf.threshold("max_standstill", queue):
            return True
        if work := self._recent_attempt_stats(queue):
            return bool(work.done) or not only_successes
        return (
            not only_successes and self._are_running_jobs_progressing(queue)
        ) or self.find_preferred_queue(queue) is not None

    def is_limit_progressing(self, gate: Gate, queue: str, waited: float) -> bool:
        """Whether a job has recently started under a limit, or the limit's running jobs make progress."""
        most = conf.threshold("max_standstill", queue)
        if waited <= most or any(self._at.timestamp() - each.fence / 1e6 <= most for each in gate.places):
            return True
        holders = [job_id for job_id in self._job_ids_by_gate[gate.row.key] if job_id in self._running]
        return self._are_most_jobs_progressing(holders, queue)

    def is_job_progressing(self, job_id: UUID, queue: str) -> bool:
        """Whether a job is running and not stalled."""
        return job_id in self._running and self._are_most_jobs_progressing([job_id], queue)

    def is_blocking_job_progressing(self, job_id: UUID, queue: str, waited: float) -> bool:
        """Whether a wait behind an earlier job of the same key or sequence is short, or that job isn't hung.

        An earlier job that isn't running counts as making progress, because other rules report late jobs.
        """
        return waited <= conf.threshold("max_standstill", queue) or job_id not in self._hung_job_ids

    def find_preferred_queue(self, queue: str) -> str | None:
        """Return a busy queue that this queue's workers serve first because of ``--strict``, or None.

        The result is None unless all workers of this queue are strict and put some other queue first.
        """
        serving = [worker for worker in self._workers if worker.serves(queue)]
        if not serving or not all(worker.queues_before(queue) for worker in serving):
            return None
        preferred = (self._find_busy_earlier_queue(worker, queue) for worker in serving)
        return None if self._are_workers_blocked(serving, queue) else next(filter(None, preferred), None)

    @cached_property
    def stalled_job_ids(self) -> set[UUID]:
        """The ids of the running jobs that have shown no progress for their queue's ``max_standstill``."""
        return {job.pk for job in self._running.values() if self._is_stalled(job.pk, job.queue)}

    @cached_property
    def _hung_job_ids(self) -> set[UUID]:
        """The ids of the stalled jobs that have no timeout, and so may never end."""
        return {job_id for job_id in self.stalled_job_ids if not self._running[job_id].timeout_seconds}

    def _recent_attempt_stats(self, queue: str) -> tally.RunStats | None:
        """Return statistics of the queue's attempts that ended within its ``max_standstill``, or None."""
        most = conf.threshold("max_standstill", queue) + conf.allowed_worker_gap()
        if most not in self._work_by_threshold:
            first_minute = int(max(0.0, self._at.timestamp() - most) // 60)
            self._work_by_threshold[most] = tally.stats_by_queue(
                range(first_minute, minute_of(self._at) + 1), using=self._using
            )
        return self._work_by_threshold[most].get(queue)

    def _are_running_jobs_progressing(self, queue: str) -> bool:
        """Whether a queue has a running job that isn't stalled, and hung jobs fill at most half its slots."""
        own = {job.pk for job in self._running.values() if job.queue == queue}
        if own <= self.stalled_job_ids:
            return False
        serving = (worker for worker in self._workers if worker.serves(queue))
        holders = own | {job.pk for worker in serving for job in self._running_by_worker[worker.name]}
        return _is_at_most_half(len(holders & self._hung_job_ids), len(holders))

    def _find_busy_earlier_queue(self, worker: Worker, queue: str) -> str | None:
        """Return a queue that this strict worker serves before ``queue``, and that keeps the worker busy."""
        held = self._running_by_worker[worker.name]
        is_full = not worker.free_slots(len(held))
        for earlier in worker.queues_before(queue):
            fills_slots = is_full and any(job.queue == earlier for job in held)
            is_progressing = self._recent_attempt_stats(earlier) or self._are_running_jobs_progressing(
                earlier
            )
            if is_progressing and (fills_slots or self._has_backlog(earlier)):
                return earlier
        return None

    def _are_workers_blocked(self, workers: Sequence[Worker], queue: str) -> bool:
        """Whether ``queue`` waits because stalled jobs fill these workers, and not because of ``--strict``.

        That is the case if stalled jobs take all slots, or more than half of them. Stalled jobs of the queues
        that are served first don't count towards the half, because they are those queues' normal work.
        """
        blocked = of_earlier_queues = 0
        for worker in workers:
            stalled = [job for job in self._running_by_worker[worker.name] if job.pk in self.stalled_job_ids]
            blocked += len(stalled) + len(worker.unleased_handlers)
            of_earlier_queues += sum(job.queue in worker.queues_before(queue) for job in stalled)
        slots = sum(worker.concurrency for worker in workers)
        return blocked >= slots or not _is_at_most_half(blocked - of_earlier_queues, slots)

    def _has_backlog(self, queue: str) -> bool:
        """Whether a queue has due jobs, or jobs under a limit.

        This reveals a queue that keeps a worker busy with jobs too short to show up among the running jobs.
        """
        due = ready_jobs(self._using).filter(queue=queue, due_at__lte=self._at)
        priorities = ready_priorities(queue, self._using, skip_unreadable=True)
        if any(due.filter(priority=each).exists() for each in priorities):
            return True
        return waiting_jobs(self._using).filter(queue=queue, lane__gt="").exists()

    def _are_most_jobs_progressing(self, job_ids: Collection[UUID], queue: str) -> bool:
        stalled = [job_id for job_id in job_ids if self._is_stalled(job_id, queue)]
        hung = [job_id for job_id in stalled if not self._running[job_id].timeout_seconds]
        return len(stalled) < len(job_ids) and _is_at_most_half(len(hung), len(job_ids))

    def _is_stalled(self, job_id: UUID, queue: str) -> bool:
        return self._seconds_without_progress[job_id] > conf.threshold("max_standstill", queue)

    @cached_property
    def _workers(self) -> list[Worker]:
        return lookups.live_workers(using=self._using, now=self._at)

    @cached_property
    def _running(self) -> dict[UUID, Lease]:
        leases = Lease.objects.using(self._using).live(self._at).filter(started_at__isnull=False)
        columns = "name", "queue", "worker", "started_at", "progress", "timeout_seconds"
        jobs: Iterable[Lease] = leases.only(*columns)[:MAX_RUNNING_JOBS]
        return {job.pk: job for job in jobs}

    @cached_property
    def _running_by_worker(self) -> defaultdict[str, list[Lease]]:
        found = defaultdict(list)
        for job in self._running.values():
            found[job.worker].append(job)
        return found

    @cached_property
    def _seconds_without_progress(self) -> dict[UUID, float]:
        """Per running job, the seconds since its last progress, or since it exceeded its usual run time."""
        jobs = self._running.values()
        usual = tally.mean_run_times({job.name for job in jobs}, using=self._using)
        since_step = progress.seconds_since_step(list(self._running), self._at, using=self._using)
        return {
            job.pk: min(
                seconds_between(job.started_at or self._at, self._at)
                - USUAL_RUN_TIME_FACTOR * usual.get(job.name, 0.0),
                progress.seconds_since_report(job, self._at),
                since_step.get(job.pk, math.inf),
            )
            for job in jobs
        }

    @cached_property
    def _job_ids_by_gate(self) -> defaultdict[str, list[UUID]]:
        found = defaultdict(list)
        for gate, job_id in limits.places_of_running_jobs(using=self._using).values_list("gate", "job_id")[
            :MAX_RUNNING_JOBS
        ]:
            if job_id is not None:
                found[gate].append(job_id)
        return found


def _is_at_most_half(part: int, total: int) -> bool:
    return 2 * part <= total
