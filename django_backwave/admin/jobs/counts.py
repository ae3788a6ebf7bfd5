"""The number of jobs in each state, above the list."""

from typing import NamedTuple

from django.db.models import QuerySet
from django.http import HttpRequest

from django_backwave.conf import jobs_database
from django_backwave.models import Job
from django_backwave.models.job import STATE_LABELS
from django_backwave.monitoring.reads import listed


class StateCount(NamedTuple):
    """One link to the list of a state. ``is_shown``: this is that list."""

    label: str
    number: str
    url: str
    is_shown: bool


def of_states(request: HttpRequest, limited_to: QuerySet[Job] | None) -> list[StateCount]:
    """Count all jobs, or those that a user is ``limited_to``. Filters don't count, so the links drop them."""
    chosen = {name: value for name, value in request.GET.items() if value and name not in ("before", "after")}
    return [
        StateCount(
            label=str(label),
            number=str(listed.count(state, limited_to, using=jobs_database())),
            url=f"?state={state.label}",
            is_shown=chosen == {"state": state.label},
        )
        for state, label in STATE_LABELS.items()
    ]
