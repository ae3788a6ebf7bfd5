"""Turns the filters of ``backwave_jobs``, as they were typed, into those of ``operations``."""

from typing import Any

from django.db.models import Q

from django_backwave.client.name_checks import check_job_name, check_queue
from django_backwave.client.notes import Tag
from django_backwave.core.states import JobState
from django_backwave.monitoring.reads import ready_phases
from django_backwave.operations import names
from django_backwave.store.database import clock


def resolve_filters(typed: dict[str, Any], *, using: str) -> tuple[dict[str, Any], Q]:
    """Return the keyword arguments for ``operations``, and the condition for the phases in ``--state``.

    Raises ValueError for an unknown job name. An unknown queue only gets a warning, because a project may
    make the names of its queues from data.
    """
    filters, phase_condition = dict(typed), Q()
    if "queue" in typed:
        queue = names.look_up_target("queue", check_queue(typed["queue"], "--queue"), using)
        filters["queue"] = names.warn_if_unknown(queue, "queue")
    if "name" in typed:
        name = names.look_up_target("name", check_job_name(typed["name"], "--name"), using)
        if not name.known:
            problem, advice = names.describe_unknown_job_name(name)
            raise ValueError(f"Nothing was selected, because {problem}. {advice}")
        filters["name"] = name.text
    if "tag" in typed:
        filters["tag"] = _parse_tag(typed["tag"])
    if phases := [each for each in typed.get("state", ()) if not isinstance(each, JobState)]:
        states = [each for each in typed["state"] if isinstance(each, JobState)]
        filters["state"] = [*states, JobState.READY]
        phase_condition = Q(state__in=states) | ready_phases.in_detailed_phases(phases, clock.read(using))
    return filters, phase_condition


def _parse_tag(text: str) -> Tag:
    key, equals, value = text.partition("=")
    if not equals:
        return text
    return (key, value) if key else value  # "=a=b" is the label "a=b"
