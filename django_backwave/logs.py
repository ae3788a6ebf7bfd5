"""The package's loggers.

They quote values, so that a line's ``field=value`` pairs can always be parsed. They also copy the main fields
to attributes of the record, which is where JSON formatters look.
"""

import json
import logging
import re
from functools import lru_cache
from typing import Any
from uuid import UUID

_PLACEHOLDER = re.compile(r"=?%[\d.]*[a-z]")

#: A placeholder, with the name of the field if it is that field's whole value.
_VALUE = re.compile(r"(?:(\w+)=)?%[\d.]*[a-z]")

_FIXED_ACTION = re.compile(r"action=(\w+)")

#: The record's attribute for each field of a line about a job. ``LogRecord`` has a ``name`` of its own.
_JOB_ATTRIBUTES = {
    "job": "job_id",
    "name": "job_name",
    "queue": "queue",
    "attempt": "attempt",
    "outcome": "outcome",
    "seconds": "duration",
}

#: Types whose text never needs quotes. To make that of a UUID takes longer than to look at all other values.
_ONE_WORD = frozenset({UUID, int})


def get_logger(part: str) -> logging.Logger:
    """Return the logger ``django_backwave.<part>``."""
    logger = logging.getLogger(f"django_backwave.{part}")
    logger.addFilter(_add_attributes)  # first, so that they have no quotes
    logger.addFilter(_quote_fields)
    return logger


@lru_cache(maxsize=256)
def warn_once(logger: logging.Logger, template: str, *args: str) -> None:
    """Log a warning that would otherwise be repeated for each job, once in this process."""
    logger.warning(template, *args)


def quoted(value: object) -> object:
    """Return a value as a JSON string if it has spaces, quotes or control characters; else as it is."""
    if type(value) in _ONE_WORD:
        return value
    text = str(value)
    if text.isprintable() and " " not in text and '"' not in text:
        return value
    return json.dumps(text, ensure_ascii=not text.isprintable())


def _add_attributes(record: logging.LogRecord) -> bool:
    action, positions = _attributes(str(record.msg))
    values = {"action": action}
    if isinstance(record.args, tuple):
        values |= {positions[at]: each for at, each in enumerate(record.args) if at in positions}
    for name, value in values.items():
        # A record factory of the project's wins.
        vars(record).setdefault(name, value if isinstance(value, int | float | None) else str(value))
    return True


@lru_cache(maxsize=256)
def _attributes(template: str) -> tuple[Any, dict[int, str]]:
    """Return a template's action unless that is an argument, and the attribute for each such position."""
    fields = _VALUE.findall(template)
    names = {"action": "action"} | (_JOB_ATTRIBUTES if "job" in fields else {})
    fixed = _FIXED_ACTION.match(template)
    return fixed and fixed[1], {at: names[field] for at, field in enumerate(fields) if field in names}


def _quote_fields(record: logging.LogRecord) -> bool:
    if record.args and isinstance(record.args, tuple):
        fields = _fields(str(record.msg))
        record.args = tuple([quoted(each) if at in fields else each for at, each in enumerate(record.args)])
    return True


@lru_cache(maxsize=256)
def _fields(template: str) -> set[int]:
    """Return the positions of the arguments that are values of fields."""
    return {at for at, each in enumerate(_PLACEHOLDER.findall(template)) if each == "=%s"}
