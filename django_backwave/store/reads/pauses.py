"""Describes what is paused, for ``why()`` and for the worker's log."""

from datetime import datetime

from django_backwave.base.durations import seconds_between
from django_backwave.models import Pause
from django_backwave.reasons import Reason
from django_backwave.store.database import clock
from django_backwave.why_messages import build_reason

#: The most pauses, workers or actions that one message lists.
MAX_ITEMS_LISTED = 5


def pause_reason(pause: Pause, at: datetime) -> Reason:
    """Return the ``Reason`` that explains why a pause holds back its jobs."""
    by, values = (
        "/by" if pause.actor else "",
        {"actor": pause.actor or None, "seconds": seconds_since(pause.at, at)},
    )
    if pause.kind == Pause.Kind.QUEUE:
        return build_reason(f"queue-paused{by}", until=None, queue=pause.target, **values)
    return build_reason(f"name-paused{by}", until=None, name=pause.target, **values)


def all_pause_reasons(*, using: str, now: datetime | None = None) -> list[Reason]:
    """Return a reason for every pause, queues first."""
    at = clock.read(using, now)
    return [
        pause_reason(each, at) for each in Pause.objects.using(using).order_by("-kind", "target").readable()
    ]


def seconds_since(since: datetime | None, at: datetime) -> float | None:
    """Return the seconds since a stored timestamp, or None if the timestamp could not be read."""
    return None if since is None else max(0.0, seconds_between(since, at))
