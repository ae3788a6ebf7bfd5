"""Gives a handler its occurrence as a ``date`` or a ``datetime``, if its parameter is annotated as one."""

from datetime import date, datetime

from django.conf import settings

from django_backwave.base.timestamps import to_project_datetime
from django_backwave.client.arguments.coercion import may_load_instances, parameter_shapes
from django_backwave.client.jobs import BackWaveTask


def convert_to_annotated_type(task: BackWaveTask, parameter: str, text: str, local: datetime) -> str | date:
    """Convert an occurrence's formatted ``text`` to the parameter's type. ``local`` is it in its time zone.

    The string is kept for Django's ``@task``, which takes only JSON, and for a decorated handler, whose
    decorator may parse it.
    """
    shape = None if task.json_only or not may_load_instances(task) else parameter_shapes(task).get(parameter)
    if shape is None or shape.kinds not in ({date}, {datetime}):
        return text
    named = _parse_formatted_time(text, local)
    if named.tzinfo is not None:
        named = named.astimezone(local.tzinfo)
    if shape.kinds == {date}:
        return named.date()
    if named.tzinfo is not None:
        return named if settings.USE_TZ else to_project_datetime(named)
    return named.replace(tzinfo=local.tzinfo if settings.USE_TZ else None, fold=local.fold)


def _parse_formatted_time(text: str, local: datetime) -> datetime:
    """Return the time that the text names. With a format such as ``%Y-%m-01``, that is not ``local``."""
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        return local
    # Other formats can pass for ISO 8601: ``%y%m%d%H`` would give the year 2703.
    return parsed if abs(parsed.year - local.year) <= 1 else local
