"""``run_schedules()``, which advances the virtual clock and enqueues each scheduled job when it is due."""

from collections.abc import Iterator
from contextlib import ExitStack
from datetime import datetime, timedelta

from django_backwave import shards
from django_backwave.base import tenants
from django_backwave.client.backend_lookup import backend_for
from django_backwave.client.discovery import discover_once, task_for_name
from django_backwave.client.results import JobResult
from django_backwave.conf import jobs_database
from django_backwave.core.keys import Admission
from django_backwave.features.schedules.declared import declared_schedules, find_schedule, shard_of_schedule
from django_backwave.features.schedules.due_schedules import PollResult, SchedulePoller
from django_backwave.features.schedules.schedule import Schedule
from django_backwave.testing import clock
from django_backwave.testing.running import run_jobs, until_to_datetime


def run_schedules(
    *schedules: str | Schedule, until: datetime | timedelta, run: bool = False
) -> list[JobResult]:
    """Move the clock forward, enqueue the jobs of some schedules on the way, and return them in order.

    It moves the clock that ``virtual_clock`` has opened, or else one for this call. The error of a key
    function or a hook is raised here.

    Args:
        *schedules: Names of schedules, or what ``schedule()`` returned. At least one.
        until: Move up to this datetime, or by this timedelta.
        run: Also run jobs as they come due, as ``run_jobs`` does. Without it no job finishes, so a schedule
            that allows one job at a time makes only one.

    Example:
        >>> from datetime import timedelta
        >>> results = run_schedules("nightly-report", until=timedelta(days=2), run=True)
        >>> [result.state.label for result in results]
        ['succeeded', 'succeeded']
    """
    if not schedules:
        raise TypeError('run_schedules() needs names, as in run_schedules("shop.jobs.report", until=...).')
    discover_once()
    names = [each.id if isinstance(each, Schedule) else each for each in schedules]
    using, *others = dict.fromkeys(shard_of_schedule(name) or jobs_database() for name in names)
    if others:
        raise ValueError(
            f"These schedules are in the shards {using!r} and {others[0]!r}. Call run_schedules() for each."
        )
    results = list[JobResult]()
    with ExitStack() as stack:
        stack.enter_context(shards.serving_shard(shards.alias_if_sharded(using)))
        virtual = clock.current_virtual_clock() or stack.enter_context(clock.virtual_clock())
        end = until_to_datetime(until, virtual.utc_now(using))
        ids = [find_schedule(name).row.id for name in names]
        timetable = SchedulePoller(declared_schedules(), only=ids, random=lambda: 0.0, using=using)
        while True:
            poll_result, now = timetable.poll(), virtual.utc_now(using)
            results += _load_new_jobs_and_send_signals(poll_result)
            if poll_result.next_due_in == 0:
                continue
            step = max(
                now,
                end
                if poll_result.next_due_in is None
                else min(end, now + timedelta(seconds=poll_result.next_due_in)),
            )
            if run:
                run_jobs(until=step)
            else:
                virtual.move_to(step)
            if now >= end:
                break
    for result in results if run else ():
        result.refresh()
    return results


def _load_new_jobs_and_send_signals(poll_result: PollResult) -> Iterator[JobResult]:
    for error in poll_result.failures.values():
        raise error
    for _, _, job, enqueued in poll_result.occurrences:
        if enqueued.admission is Admission.NEW:
            backend = backend_for(task_for_name(job.name), job.queue)
            result = backend.get_result(str(job.id))
            with tenants.activated(tenants.of_stored_headers(job.headers)):
                backend.signal_enqueued([result])
            yield result
