"""Gives a handler its occurrence as a ``date`` or a ``datetime``, if its parameter is annotated as one."""

from datetime import date, datetime

from django.conf import settings

from django_backwave.base.timestamps import to_project_datetime
from django_backwave.client.arguments.coercion import (
    may_convert_pks_to_instances,
    parse_parameter_annotations,
)
from django_backwave.client.jobs import BackWaveTask


def convert_to_annotated_type(task: BackWaveTask, parameter: str, text: str, local: datetime) -> str | date:
    """Convert an occurrence to the ``date`` or ``datetime`` with which the handler's parameter is annotated.

    ``text`` is the formatted occurrence, and ``local`` is the occurrence in the schedule's time zone.
    ``text`` is returned unchanged for Django's ``@task``, which takes only JSON, and for a decorated handler,
    whose decorator may parse the string.
    """
    shape = (
        None
        if task.json_only or not may_convert_pks_to_instances(task)
        else parse_parameter_annotations(task).get(parameter)
    )
    if shape is None or shape.classes not in ({date}, {datetime}):
        return text
    moment = _parse_formatted_time(text, local)
    if moment.tzinfo is not None:
        moment = moment.astimezone(local.tzinfo)
    if shape.classes == {date}:
        return moment.date()
    if moment.tzinfo is not None:
        return moment if settings.USE_TZ else to_project_datetime(moment)
    return moment.replace(tzinfo=local.tzinfo if settings.USE_TZ else None, fold=local.fold)


def _parse_formatted_time(text: str, local: datetime) -> datetime:
    """Parse a formatted occurrence as ISO 8601, and return ``local`` if that fails.

    The result can differ from ``local``. For example, the format ``%Y-%m-01`` gives the first of the month.
    """
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        return local
    # Ignore an implausible year: another format may parse as ISO 8601 by accident, as ``%y%m%d%H`` does.
    return parsed if abs(parsed.year - local.year) <= 1 else local
