"""The request type of a claim, and the result types of a claim and a scan."""

from __future__ import annotations

import math
from typing import NamedTuple

from django_backwave.core.driver.dispatch import queue_of
from django_backwave.core.limits import Grant
from django_backwave.core.protocol import Claim, ClaimAnswered, QueuePosition
from django_backwave.core.work import Claimed
from django_backwave.store.common.end_columns import ExpiredJob
from django_backwave.store.common.paused_names import Windows


class ScanResult(NamedTuple):
    """What a scan has found."""

    due: dict[str, float]  # by queue: seconds until its earliest ready job is due; <= 0 if it is due now
    may_have_lanes: bool = True  # False if no job is WAITING, so that listing lanes would find nothing


class ClaimRequest(NamedTuple):
    """A request for up to ``limit`` due jobs of a queue."""

    queue: str
    limit: int
    slots: int  # the worker's free slots, which limit the number of jobs that can't be prefetched
    lease: float  # seconds, for jobs without a lease of their own
    skip_names: tuple[str, ...] = ()  # the paused job names, plus the names in ``unable``
    start_after: tuple[QueuePosition, ...] = ()  # where earlier claims stopped, at most one per priority
    windows: Windows | None = None  # where to search while names are paused; set by ``add_search_windows()``
    more_queues: tuple[str, ...] = ()  # further queues to claim from, in order, if ``queue`` has too few jobs
    unable: frozenset[str] = frozenset()  # for lanes only: the job names that only this worker skips

    @classmethod
    def from_command(cls, command: Claim, *, lease: float) -> ClaimRequest:
        """Return the request for the driver's command. ``lease`` is the worker's default."""
        return cls(
            queue_of(command.queue),
            command.limit,
            command.slots,
            lease,
            command.skip_names,
            command.start_after,
            more_queues=command.more_queues,
            unable=command.unable,
        )

    @property
    def queues(self) -> tuple[str, ...]:
        """All queues of the request, in the order in which they are claimed from."""
        return (self.queue, *self.more_queues)


class ClaimResult(NamedTuple):
    """The jobs that a claim has leased, and what happened to the other due jobs that it found."""

    jobs: list[Claimed]
    expired: list[ExpiredJob]  # cancelled, because they had not started in time
    skipped: int = 0  # how many stay READY, because they can't be prefetched and no slot was free
    start_after: tuple[QueuePosition, ...] = ()  # the hint for the next request; may be unchanged
    moved_to_lanes: tuple[tuple[str, str], ...] = ()  # queue and lane of each job that must wait for a limit
    needs_release: bool = False  # the worker holds leases that are not in ``jobs``, and must hand them back
    more: bool = False  # from lanes only: an immediate next claim may find a job
    again_in: float = math.inf  # from lanes only: seconds until a limit may let a job start

    @property
    def not_run(self) -> int:
        """How many jobs have left the queue without being run."""
        return len(self.expired) + len(self.moved_to_lanes)

    def as_event(self, command: Claim, *, sent_at: float, now: float) -> ClaimAnswered:
        """Return the event that answers the driver's command."""
        return ClaimAnswered(
            now,
            command,
            self.jobs,
            sent_at,
            not_run=self.not_run,
            skipped=self.skipped,
            start_after=self.start_after,
            queues_with_lanes=frozenset(queue for queue, _ in self.moved_to_lanes),
            needs_release=self.needs_release,
            more=self.more,
            again_in=self.again_in,
        )


#: The grants that were still valid, each with the job that it started, or with None if its lane was empty.
type StartedGrants = list[tuple[Grant, Claimed | None]]
