"""Turns the filters of ``backwave_jobs``, as they were typed, into those of ``operations``."""

from typing import Any

from django.db.models import Q

from django_backwave.client.name_checks import check_job_name, check_queue, check_short_string
from django_backwave.client.notes import Tag
from django_backwave.core.bounds import LANE_LENGTH
from django_backwave.core.states import JobState
from django_backwave.core.text.user_input import TypedName
from django_backwave.monitoring.reads import ready_phases
from django_backwave.operations import names
from django_backwave.store.database import clock
from django_backwave.store.operate.pause import read_pauses


def resolve_filters(typed: dict[str, Any], *, is_change: bool, using: str) -> tuple[dict[str, Any], Q]:
    """Return the keyword arguments for ``operations``, and the condition for the phases in ``--state``.

    Raises ValueError for an unknown job name or limit, and in a change also for an unknown queue.
    """
    filters, phase_condition = dict(typed), Q()
    if "queue" in typed:
        filters["queue"] = _resolve_queue(typed["queue"], is_change=is_change, using=using)
    if "name" in typed:
        filters["name"] = resolve_job_name(typed["name"], using=using)
    if "lane" in typed:
        lane = check_short_string(typed["lane"], "The lane", LANE_LENGTH, 'For example: "mail/acme".')
        filters["lane"] = _require_known("limit", names.look_up_lane(lane, using))
    if "tag" in typed:
        filters["tag"] = _parse_tag(typed["tag"])
    if phases := [each for each in typed.get("state", ()) if not isinstance(each, JobState)]:
        states = [each for each in typed["state"] if isinstance(each, JobState)]
        filters["state"] = [*states, JobState.READY, *([JobState.WAITING] if "sleeping" in phases else [])]
        phase_condition = Q(state__in=states) | ready_phases.in_detailed_phases(phases, clock.read(using))
    return filters, phase_condition


def resolve_job_name(typed: str, *, using: str) -> str:
    """Return the job name that was meant. Raises ValueError if it is unknown."""
    return _require_known("name", names.look_up_target("name", check_job_name(typed, "--name"), using))


def _resolve_queue(typed: str, *, is_change: bool, using: str) -> str:
    """Return the queue that was meant.

    A project may make the names of its queues from data, so a list only warns of an unknown one. A change
    fails, because the script would otherwise go on as if the jobs of a misspelt queue had been stopped.
    """
    queue = names.look_up_target("queue", check_queue(typed, "--queue"), using)
    if is_change and not queue.known and queue.text not in read_pauses(using=using).queues:
        return _require_known("queue", queue)
    return names.warn_if_unknown(queue, "queue")


def _require_known(kind: str, name: TypedName) -> str:
    if not name.known:
        problem, advice = names.describe_unknown(kind, name)
        raise ValueError(f"Nothing was selected, because {problem}. {advice}")
    return name.text


def _parse_tag(text: str) -> Tag:
    key, equals, value = text.partition("=")
    if not equals:
        return text
    return (key, value) if key else value  # "=a=b" is the label "a=b"
