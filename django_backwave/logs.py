"""The package's loggers.

Their filters quote values, so that a line's ``field=value`` pairs can always be parsed. They also copy the
main fields to attributes of the log record, where JSON formatters find them.
"""

import json
import logging
import re
from functools import lru_cache
from typing import Any
from uuid import UUID

# Both patterns below match every %-placeholder of a log template, so the n-th match is the n-th argument.
# They differ in what ``findall`` returns, shown here for the template "job=%s attempt=%d: %s".

#: Returns the placeholders with any leading "=": ["=%s", "=%d", "%s"]. Decides which arguments are quoted.
_PLACEHOLDER_WITH_EQUALS = re.compile(r"=?%[\d.]*[a-z]")

#: Returns the field name before each placeholder: ["job", "attempt", ""]. Decides which arguments become
#: attributes of the record.
_PLACEHOLDER_FIELD_NAME = re.compile(r"(?:(\w+)=)?%[\d.]*[a-z]")

#: Matches an action that is written in the template itself, as in ``action=lease_expired``, and not as an argument.
_LITERAL_ACTION = re.compile(r"action=(\w+)")

#: Maps the fields of a line about a job to attributes of the record. ``name`` is taken by ``LogRecord``.
_JOB_ATTRIBUTES = {
    "job": "job_id",
    "name": "job_name",
    "queue": "queue",
    "attempt": "attempt",
    "outcome": "outcome",
    "seconds": "duration",
}

#: The record attribute that holds the values of ``as_extra`` until a filter unpacks them.
_EXTRA_ATTRIBUTE = "_backwave_extra"

#: Types that never need quotes. Skipping them saves ``str(uuid)``, which costs more than all other checks.
_NEVER_QUOTED_TYPES = frozenset({UUID, int})


def get_logger(part: str) -> logging.Logger:
    """Return the logger ``django_backwave.<part>``."""
    logger = logging.getLogger(f"django_backwave.{part}")
    logger.addFilter(_add_attributes)  # runs first, so that the attributes get the unquoted values
    logger.addFilter(_quote_fields)
    return logger


@lru_cache(maxsize=256)
def warn_once(logger: logging.Logger, template: str, *args: str) -> None:
    """Log a warning only once per process, where it would otherwise repeat for every job."""
    logger.warning(template, *args)


def as_extra(**attributes: object) -> dict[str, object]:
    """Build a log call's ``extra``. A plain dict raises KeyError if a record factory sets the same name."""
    return {_EXTRA_ATTRIBUTE: attributes}


def quote_if_needed(value: object) -> object:
    """Return a value as a JSON string if it has spaces, quotes or control characters; else as it is."""
    if type(value) in _NEVER_QUOTED_TYPES:
        return value
    text = str(value)
    if text.isprintable() and " " not in text and '"' not in text:
        return value
    return json.dumps(text, ensure_ascii=not text.isprintable())


def _add_attributes(record: logging.LogRecord) -> bool:
    action, positions = _parse_template(str(record.msg))
    values = {"action": action, **vars(record).pop(_EXTRA_ATTRIBUTE, {})}
    if isinstance(record.args, tuple):
        values |= {positions[index]: each for index, each in enumerate(record.args) if index in positions}
    for name, value in values.items():
        # Don't overwrite attributes that the project's own record factory has set.
        vars(record).setdefault(name, value if isinstance(value, int | float | None) else str(value))
    return True


@lru_cache(maxsize=256)
def _parse_template(template: str) -> tuple[Any, dict[int, str]]:
    """Return a template's literal action, if any, and a map from argument positions to attribute names."""
    fields = _PLACEHOLDER_FIELD_NAME.findall(template)
    names = {"action": "action"} | (_JOB_ATTRIBUTES if "job" in fields else {})
    fixed = _LITERAL_ACTION.match(template)
    return fixed and fixed[1], {index: names[field] for index, field in enumerate(fields) if field in names}


def _quote_fields(record: logging.LogRecord) -> bool:
    if record.args and isinstance(record.args, tuple):
        fields = _positions_to_quote(str(record.msg))
        record.args = tuple(
            [quote_if_needed(each) if index in fields else each for index, each in enumerate(record.args)]
        )
    return True


@lru_cache(maxsize=256)
def _positions_to_quote(template: str) -> set[int]:
    """Return the positions of the arguments that fill a ``field=%s``."""
    return {index for index, each in enumerate(_PLACEHOLDER_WITH_EQUALS.findall(template)) if each == "=%s"}
