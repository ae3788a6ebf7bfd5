"""Gives a handler its occurrence as a ``date`` or a ``datetime``, if its parameter is annotated as one."""

from datetime import date, datetime

from django_backwave.client.arguments.annotated import reads_rows, shapes_of
from django_backwave.client.jobs import BackWaveTask


def as_annotated(task: BackWaveTask, parameter: str, text: str, local: datetime) -> str | date:
    """Return the value for an occurrence's formatted ``text``. ``local``: the occurrence in its zone.

    The text stays for Django's ``@task``, which takes only JSON, and behind a decorator, which may parse it.
    """
    shape = None if task.json_only or not reads_rows(task) else shapes_of(task).get(parameter)
    if shape is None or shape.kinds not in ({date}, {datetime}):
        return text
    value = _meant_by(text, local)
    return value.date() if shape.kinds == {date} else value


def _meant_by(text: str, local: datetime) -> datetime:
    """A format such as ``%Y-%m-01`` means another time than the occurrence's own."""
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        return local
    if parsed.tzinfo is None:
        return parsed.replace(tzinfo=local.tzinfo, fold=local.fold)
    return parsed.astimezone(local.tzinfo)
