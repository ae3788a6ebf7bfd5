"""Says which limits a job must pass. The worker's code decides that, and not the lane that the job is in.

Jobs that wait already keep their lane. So after ``turns`` is added they count as one tenant, and after a
shared limit is split, a job that waits for its new limit can delay other handlers' jobs behind it.
"""

from collections.abc import Callable, Mapping
from fnmatch import fnmatchcase
from functools import cache
from glob import escape
from string import Formatter
from typing import NamedTuple

from django_backwave.core.limits import lane_of, limit_of, tenant_of
from django_backwave.core.work import Claimed

#: What a job must pass: for each of its limits, the lane that it would have under that limit.
type Route = tuple[str, ...]


class JobLimits(NamedTuple):
    """What code says of one job name."""

    names: tuple[str, ...]  # of its limits; the first names its lanes
    each: str | None  # the format of its tenants, if a limit counts for each
    lane: Callable[[str], str]  # returns the lane for a payload
    turns_only: bool  # the job has ``turns`` and no limit


class Routes:
    """The limits of one worker's code."""

    def __init__(self, by_job: Mapping[str, JobLimits]) -> None:
        self._by_job = by_job
        self._by_limit = dict[str, list[JobLimits]]()
        for its in by_job.values():
            self._by_limit.setdefault(its.names[0], []).append(its)

    def __contains__(self, name: str) -> bool:
        """Whether the code gives this job name a limit or turns."""
        return name in self._by_job

    def usual(self, lane: str) -> Route | None:
        """Return the route of the jobs that this code puts into a lane; None if it puts none there."""
        tenant = tenant_of(lane)
        for its in self._by_limit.get(limit_of(lane), ()):
            if its.each is None or can_give(its.each, tenant):
                return _route(its, tenant)
        return None

    def of_name(self, name: str, lane: str) -> Route:
        """Return the route of a job with this name, assuming that it belongs to the lane's tenant.

        If this code gives the name no limit, the job must still pass the limits of its lane.
        """
        if its := self._by_job.get(name):
            return _route(its, tenant_of(lane))
        return self.usual(lane) or (lane,)

    def of_job(self, job: Claimed) -> Route:
        """Return the route of a job, with the tenant that its arguments give."""
        its, lane = self._by_job.get(job.name), job.lane or ""
        return self.of_name(job.name, its.lane(job.payload) if its and its.each else lane)

    def own_lane(self, name: str, payload: str, lane: str | None) -> str:
        """Return the lane that this code gives a job. Without a limit it stays in its own."""
        its = self._by_job.get(name)
        return its.lane(payload) if its else lane or ""

    def has_other_tenants(self, name: str, lane: str) -> bool:
        """Whether the job's ``each`` can't give this lane's tenant. Then the lane may mix several tenants."""
        its = self._by_job.get(name)
        return bool(its and its.each and not can_give(its.each, tenant_of(lane)))

    def may_close(self, name: str) -> bool:
        """Whether a job's ``SlowDown`` closes its first limit."""
        return name in self._by_job and not self._by_job[name].turns_only


def _route(its: JobLimits, tenant: str) -> Route:
    return tuple(lane_of(name, tenant) for name in its.names)


def can_give(each: str, tenant: str) -> bool:
    """Whether the format ``each`` gives this tenant for some arguments."""
    return bool(tenant) and fnmatchcase(tenant, _pattern(each))


@cache
def _pattern(each: str) -> str:
    return "".join(escape(fixed) + "*" * (field is not None) for fixed, field, *_ in Formatter().parse(each))
