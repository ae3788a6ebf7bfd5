"""Gives a handler its occurrence as a ``date`` or a ``datetime``, if its parameter is annotated as one."""

from datetime import date, datetime

from django.conf import settings

from django_backwave.base.timestamps import for_users
from django_backwave.client.arguments.coercion import reads_rows, shapes_of
from django_backwave.client.jobs import BackWaveTask


def as_annotated(task: BackWaveTask, parameter: str, text: str, local: datetime) -> str | date:
    """Convert an occurrence's formatted ``text`` to the parameter's type. ``local`` is it in its time zone.

    The string is kept for Django's ``@task``, which takes only JSON, and for a decorated handler, whose
    decorator may parse it.
    """
    shape = None if task.json_only or not reads_rows(task) else shapes_of(task).get(parameter)
    if shape is None or shape.kinds not in ({date}, {datetime}):
        return text
    named = _parsed(text, local)
    if named.tzinfo is not None:
        named = named.astimezone(local.tzinfo)
    if shape.kinds == {date}:
        return named.date()
    if named.tzinfo is not None:
        return named if settings.USE_TZ else for_users(named)
    return named.replace(tzinfo=local.tzinfo if settings.USE_TZ else None, fold=local.fold)


def _parsed(text: str, local: datetime) -> datetime:
    """Return the time that the text names. With a format such as ``%Y-%m-01``, that is not ``local``."""
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        return local
    # Other formats can pass for ISO 8601: ``%y%m%d%H`` would give the year 2703.
    return parsed if abs(parsed.year - local.year) <= 1 else local
