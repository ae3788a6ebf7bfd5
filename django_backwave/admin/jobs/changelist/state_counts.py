"""The tabs above the job list, which show the number of jobs in each state."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from django.db.models import QuerySet
from django.http import HttpRequest

from django_backwave.conf import jobs_database
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.models.job import PHASE_LABELS, STATE_LABELS
from django_backwave.monitoring.reads import job_list, ready_phases
from django_backwave.store.reads.queues import BoundedCount


class StateTab(NamedTuple):
    """The tab for one state. ``is_shown`` is true if the current page is that state's list."""

    label: str
    number: str
    url: str
    is_shown: bool


def state_tabs(request: HttpRequest, limited_to: QuerySet[Job] | None, *, by_phase: bool) -> list[StateTab]:
    """Return a tab for each state, with its number of jobs. If ``limited_to`` is given, count only those.

    The counts ignore the list's current filters. So that a tab's list matches its count, its link drops the
    filters too.
    """
    chosen = {name: value for name, value in request.GET.items() if value and name not in ("before", "after")}
    return [
        StateTab(
            label=str(label), number=str(number), url=f"?state={value}", is_shown=chosen == {"state": value}
        )
        for value, label, number in _count_jobs_per_tab(limited_to, by_phase=by_phase, using=jobs_database())
    ]


def _count_jobs_per_tab(
    limited_to: QuerySet[Job] | None, *, by_phase: bool, using: str
) -> Iterator[tuple[str, Any, BoundedCount]]:
    """Yield each tab's value for ``?state=``, its label and its number of jobs.

    With ``by_phase``, the ready jobs get three tabs in place of one: due, retrying and scheduled.
    """
    for state, label in STATE_LABELS.items():
        if state is JobState.READY and by_phase:
            for phase, number in ready_phases.count_phases(limited_to, using=using).items():
                yield phase.value, PHASE_LABELS[phase], number
        else:
            yield state.label, label, job_list.count_in_state(state, limited_to, using=using)
