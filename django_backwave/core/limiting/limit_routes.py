"""Determines which limits a job must pass. The worker's code decides that, not the lane that the job is in.

Jobs that are already waiting keep their lane. So after ``turns`` is added they count as one tenant. And after
a shared limit is split, a job that waits for its new limit can delay other handlers' jobs behind it.
"""

from collections.abc import Callable, Mapping
from fnmatch import fnmatchcase
from functools import cache
from glob import escape
from string import Formatter
from typing import NamedTuple

from django_backwave.core.limiting.limits import lane_of, limit_of, tenant_of
from django_backwave.core.work import Claimed

#: The limits that a job must pass before it starts, as one "limit/tenant" lane name for each limit.
type Route = tuple[str, ...]


class JobLimits(NamedTuple):
    """The limits that the code declares for one job name."""

    names: tuple[str, ...]  # the names of the limits; the job waits in a lane of the first
    each: str | None  # the format string that yields the tenant, if a limit counts per tenant
    lane: Callable[[str], str]  # returns the lane for a payload
    turns_only: bool  # the job has ``turns`` and no limit


class LimitRoutes:
    """Looks up each job's *route*: the limits, with their tenants, that this worker's code gives the job."""

    def __init__(self, by_job: Mapping[str, JobLimits]) -> None:
        self._by_job = by_job
        self._by_limit = dict[str, list[JobLimits]]()
        for limits in by_job.values():
            self._by_limit.setdefault(limits.names[0], []).append(limits)

    def __contains__(self, name: str) -> bool:
        """Whether the code gives this job name a limit or turns."""
        return name in self._by_job

    def usual_route(self, lane: str) -> Route | None:
        """Return the limits that a lane's jobs normally must pass; None if this code puts no job there."""
        tenant = tenant_of(lane)
        for limits in self._by_limit.get(limit_of(lane), ()):
            if limits.each is None or can_format_tenant(limits.each, tenant):
                return _build_route(limits, tenant)
        return None

    def route_for_name(self, name: str, lane: str) -> Route:
        """Return the limits that a job with this name must pass, assuming that it has the lane's tenant.

        If this code gives the name no limit, the job must still pass the limits of its lane.
        """
        if limits := self._by_job.get(name):
            return _build_route(limits, tenant_of(lane))
        return self.usual_route(lane) or (lane,)

    def route_for_job(self, job: Claimed) -> Route:
        """Return the limits that a claimed job must pass, with the tenant derived from its arguments."""
        limits, lane = self._by_job.get(job.name), job.lane or ""
        return self.route_for_name(job.name, limits.lane(job.payload) if limits and limits.each else lane)

    def lane_for_job(self, name: str, payload: str, lane: str | None) -> str:
        """Return the lane in which this code puts a job. A job without a limit keeps its current lane."""
        limits = self._by_job.get(name)
        return limits.lane(payload) if limits else lane or ""

    def lane_may_mix_tenants(self, name: str, lane: str) -> bool:
        """Whether a lane may hold jobs of several tenants, as this job's ``each`` can't yield its name."""
        limits = self._by_job.get(name)
        return bool(limits and limits.each and not can_format_tenant(limits.each, tenant_of(lane)))

    def may_close_limit(self, name: str) -> bool:
        """Whether a job with this name has a real limit, which it can close by raising ``SlowDown``."""
        return name in self._by_job and not self._by_job[name].turns_only


def _build_route(limits: JobLimits, tenant: str) -> Route:
    return tuple(lane_of(name, tenant) for name in limits.names)


def can_format_tenant(each: str, tenant: str) -> bool:
    """Whether the format string ``each`` yields this tenant for some arguments."""
    return bool(tenant) and fnmatchcase(tenant, _glob_pattern(each))


@cache
def _glob_pattern(each: str) -> str:
    return "".join(escape(fixed) + "*" * (field is not None) for fixed, field, *_ in Formatter().parse(each))
