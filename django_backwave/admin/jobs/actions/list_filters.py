"""Turns the job list's filters into the condition of a bulk operation."""

from __future__ import annotations

from typing import Any, NamedTuple

from django.db.models import Q
from django.http import HttpRequest, QueryDict
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_backwave.admin.common import display
from django_backwave.admin.common.base import VIEW_PAYLOAD
from django_backwave.admin.common.filters import (
    PHASES,
    STATES,
    ErrorFilter,
    ExactNameFilter,
    NameFilter,
    QueueFilter,
    StateFilter,
    TagFilter,
)
from django_backwave.admin.jobs.access import BaseJobAdmin
from django_backwave.admin.jobs.changelist.time_filters import SinceFilter, UntilFilter, parse_timestamp
from django_backwave.admin.jobs.changelist.wait_filters import (
    WAIT_LABELS,
    LaneFilter,
    SequenceFilter,
    WaitsFilter,
)
from django_backwave.base.timestamps import to_project_datetime
from django_backwave.core.states import JobState

#: The filters that bulk operations support, each with its label. Any other filter disables the operations.
SUPPORTED_FILTERS = {
    str(each.parameter_name): (each, label)
    for each, label in (
        (StateFilter, gettext_lazy("State")),
        (WaitsFilter, gettext_lazy("Waits for")),
        (QueueFilter, gettext_lazy("Queue")),
        (NameFilter, gettext_lazy("Name contains")),
        (ExactNameFilter, gettext_lazy("Name")),
        (ErrorFilter, gettext_lazy("Error")),
        (LaneFilter, gettext_lazy("Lane")),
        (SequenceFilter, gettext_lazy("Sequence")),
        (TagFilter, gettext_lazy("Tag")),
        (SinceFilter, gettext_lazy("Due or finished since")),
        (UntilFilter, gettext_lazy("Due or finished before")),
    )
}


class ListFilters(NamedTuple):
    """The jobs that match the list's filters and that the user may see."""

    where: Q
    state: JobState | None
    filter_labels: list[tuple[Any, Any]]

    @property
    def states(self) -> list[JobState]:
        """The state that the list is filtered by, or none."""
        return [] if self.state is None else [self.state]


def parse_list_filters(
    query: QueryDict, request: HttpRequest, model_admin: BaseJobAdmin
) -> ListFilters | None:
    """Parse the list's filters. Return None if one is invalid, unsupported or not allowed for this user."""
    if not set(query) <= set(SUPPORTED_FILTERS):
        return None
    if {"tag", "sequence"} & set(query) and not request.user.has_perm(VIEW_PAYLOAD):
        return None
    where, values = model_admin.visible(request), dict[str, Any]()
    for name, (kind, _label) in SUPPORTED_FILTERS.items():
        spec = kind(request, dict(query.lists()), model_admin.model, model_admin)
        if spec.problem:
            return None
        if (value := spec.value()) is not None:
            where, values[name] = where & spec.condition(value), value
    if values.get("state") in PHASES and not model_admin.has_builtin_state_filter(request):
        return None
    labels = [
        (SUPPORTED_FILTERS[name][1], _describe_filter_value(name, value)) for name, value in values.items()
    ]
    return ListFilters(where, STATES.get(values.get("state", "")), labels)


def _describe_filter_value(name: str, value: str) -> Any:
    match name:
        case "state":
            return dict(StateFilter.options)[value]
        case "waits":
            return WAIT_LABELS[value]
        case "lane" if "/" not in value:
            return _("every lane of the limit %(limit)s") % {"limit": value}
        case "since" | "until":
            return display.timestamp(to_project_datetime(parse_timestamp(value)))
    return value
