"""The filters by what a job waits for, by its lane and by its sequence."""

from collections.abc import Collection
from functools import cached_property
from typing import TYPE_CHECKING, Any

from django.db.models import Q, QuerySet
from django.utils.translation import gettext_lazy as _

from django_backwave.admin.common.filters import MOST_SUGGESTIONS, TypedFilter
from django_backwave.admin.lazy_imports import later
from django_backwave.conf import jobs_database
from django_backwave.core.bounds import KEY_LENGTH, LANE_LENGTH
from django_backwave.core.states import READY, WAITING
from django_backwave.core.user_input import cleaned
from django_backwave.models import JobSequence, Limit
from django_backwave.store.database import clock

if TYPE_CHECKING:
    from django_backwave.core import limits as core_limits
    from django_backwave.monitoring.reads import job_list
    from django_backwave.monitoring.reads import latches as latch_reads
    from django_backwave.monitoring.reads import limits as limit_reads
    from django_backwave.store.latches import queries as latch_rows
else:
    core_limits = later("core.limits")
    latch_reads = later("monitoring.reads.latches")
    latch_rows = later("store.latches.queries")
    limit_reads = later("monitoring.reads.limits")
    job_list = later("monitoring.reads.job_list")

WAITS = {
    "due": _("a worker"),
    "later": _("its time"),
    "limited": _("its turn in a lane"),
    "after": _("other jobs"),
    "held": _("a job that has failed"),
}


class WaitsFilter(TypedFilter):
    """Jobs that wait for one kind of thing."""

    title = _("what it waits for")
    parameter_name = "waits"
    options = list(WAITS.items())

    def clean(self, typed: str) -> str:
        """Ignore the case."""
        return cleaned(typed).lower()

    def broken_rule(self, value: str) -> str:
        """Accept only the keys of ``WAIT_LABELS``."""
        return "" if value in WAITS else _("Choose one of: %(words)s.") % {"words": ", ".join(WAITS)}

    def condition(self, value: str) -> Q:
        """Select the jobs with this kind of wait."""
        return waiting_for(value)


def waiting_for(waits: str) -> Q:
    """Return the condition for a kind of wait, which is a key of ``WAIT_LABELS``."""
    using = jobs_database()
    match waits:
        case "due":
            return Q(state=READY, due_at__lte=clock.read(using))
        case "later":
            return Q(state=READY, due_at__gt=clock.read(using))
        case "limited":
            return Q(state=WAITING, lane__isnull=False)
        case "after":
            return latch_rows.AFTER_OTHERS
    return Q(pk__in=latch_reads.held_by_failures(using=using).values("pk"))


class SequenceFilter(TypedFilter):
    """Jobs of one sequence."""

    title = _("sequence")
    parameter_name = "sequence"
    feature = JobSequence
    longest = KEY_LENGTH

    def clean(self, typed: str) -> str:
        """Leave the value unchanged, because sequence names are compared byte for byte."""
        return typed


class LaneFilter(TypedFilter):
    """Jobs of one lane, ``limit/tenant``, or of all lanes of a limit."""

    title = _("lane")
    parameter_name = "lane"
    feature = Limit
    longest = LANE_LENGTH

    def clean(self, typed: str) -> str:
        """Strip only whitespace, because a tenant's name may contain quotes."""
        return typed.strip()

    @cached_property
    def known(self) -> Collection[str]:
        """The names of the limits. Tenants are not suggested, because there may be millions."""
        return set(limit_reads.rules(using=jobs_database()).values_list("pk", flat=True)[:MOST_SUGGESTIONS])

    def condition(self, value: str) -> Q:
        """Select the jobs in this lane, or in all lanes of this limit."""
        return job_list.of_lane(value)

    def hint(self, value: str, visible: QuerySet[Any]) -> str:
        """Check only the limit's spelling, because a similar tenant name would be another customer."""
        return super().hint(core_limits.limit_of(value), visible)
