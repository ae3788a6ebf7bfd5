"""The request type of a claim, and the result types of a claim and a scan."""

from __future__ import annotations

import math
from typing import NamedTuple

from django_backwave.core.driver.dispatch import strip_lanes_prefix
from django_backwave.core.limiting.limits import StartGrant
from django_backwave.core.protocol import Claim, ClaimAnswered, QueuePosition
from django_backwave.core.work import Claimed
from django_backwave.store.common.end_columns import ExpiredJob
from django_backwave.store.common.paused_names import SearchWindows


class ScanResult(NamedTuple):
    """The queues that have ready jobs, and when each queue's earliest job is due."""

    due: dict[str, float]  # by queue: seconds until its earliest ready job is due; <= 0 if it is due now
    may_have_lanes: bool = True  # False if no job is WAITING, so that no job can be waiting for a limit


class ClaimRequest(NamedTuple):
    """A request for up to ``limit`` due jobs of a queue."""

    queue: str
    limit: int
    slots: int  # the worker's free slots, which limit the number of jobs that can't be prefetched
    lease: float  # seconds, for jobs without a lease of their own
    skip_names: tuple[str, ...] = ()  # the paused job names, plus the names in ``unable``
    start_after: tuple[QueuePosition, ...] = ()  # where earlier claims stopped, at most one per priority
    # While job names are paused: the range of jobs to search in each priority. See ``add_search_windows()``.
    windows: SearchWindows | None = None
    more_queues: tuple[str, ...] = ()  # further queues to claim from, in order, if ``queue`` has too few jobs
    unable: frozenset[str] = frozenset()  # in a claim from lanes: the job names that only this worker skips

    @classmethod
    def from_command(cls, command: Claim, *, lease: float) -> ClaimRequest:
        """Return the request for the driver's command. ``lease`` is the worker's default."""
        return cls(
            strip_lanes_prefix(command.queue),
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
    start_after: tuple[QueuePosition, ...] = ()  # the queue positions at which the next claim starts
    moved_to_lanes: tuple[tuple[str, str], ...] = ()  # queue and lane of each job that must wait for a limit
    needs_release: bool = False  # the worker has leased more jobs than ``jobs``, and must release the rest
    more: bool = False  # in a claim from lanes: another claim may find a job immediately
    again_in: float = math.inf  # in a claim from lanes: seconds until a limit may let a job start

    @property
    def unleased_count(self) -> int:
        """How many jobs the claim took out of the queue without leasing them: expired, or moved to a lane."""
        return len(self.expired) + len(self.moved_to_lanes)

    def as_event(self, command: Claim, *, sent_at: float, now: float) -> ClaimAnswered:
        """Return this result as the event that tells the driver how its ``Claim`` command went."""
        return ClaimAnswered(
            now,
            command,
            self.jobs,
            sent_at,
            not_run=self.unleased_count,
            skipped=self.skipped,
            start_after=self.start_after,
            queues_with_lanes=frozenset(queue for queue, _ in self.moved_to_lanes),
            needs_release=self.needs_release,
            more=self.more,
            again_in=self.again_in,
        )


#: Each grant (a limit's permission to start one job) that was still valid, with the job that was started.
#: The job is None if the grant's lane was empty.
type GrantsWithJobs = list[tuple[StartGrant, Claimed | None]]
