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

#: Finds the placeholders with any leading "=": ["=%s", "=%d", "%s"]. The arguments for "=%s" may be quoted.
_PLACEHOLDER_WITH_EQUALS = re.compile(r"=?%[\d.]*[a-z]")

#: Finds the field name before each placeholder: ["job", "attempt", ""]. The arguments of known fields are
#: copied to attributes of the log record.
_PLACEHOLDER_FIELD_NAME = re.compile(r"(?:(\w+)=)?%[\d.]*[a-z]")

#: Matches a constant ``action`` field in a log template, as in ``action=lease_expired``, but not "action=%s".
_LITERAL_ACTION = re.compile(r"action=(\w+)")

#: The log record attribute that receives each ``field=value`` of a log line about a job. The field ``name``
#: becomes ``job_name``, because ``LogRecord`` already has an attribute ``name``.
_JOB_ATTRIBUTES = {
    "job": "job_id",
    "name": "job_name",
    "queue": "queue",
    "attempt": "attempt",
    "outcome": "outcome",
    "seconds": "duration",
}

#: The log record attribute in which ``build_log_extra`` passes its values to the logger's filter.
_EXTRA_ATTRIBUTE = "_backwave_extra"

#: Types whose values never need quotes. Testing the type first avoids ``str(uuid)``, which is slow.
_NEVER_QUOTED_TYPES = frozenset({UUID, int})


def get_logger(part: str) -> logging.Logger:
    """Return the logger ``django_backwave.<part>``."""
    logger = logging.getLogger(f"django_backwave.{part}")
    logger.addFilter(_copy_fields_to_record)  # runs first, so that the attributes get the unquoted values
    logger.addFilter(_quote_fields)
    return logger


@lru_cache(maxsize=256)
def warn_once(logger: logging.Logger, template: str, *args: str) -> None:
    """Log a warning only once per process, where it would otherwise repeat for every job."""
    logger.warning(template, *args)


def build_log_extra(**attributes: object) -> dict[str, object]:
    """Return the ``extra`` argument for a log call, which sets these attributes on the log record.

    The attributes are nested under one key, and unpacked by the logger's filter. Passed directly, they would
    raise KeyError if the project's log record factory sets an attribute of the same name.
    """
    return {_EXTRA_ATTRIBUTE: attributes}


def quote_if_needed(value: object) -> object:
    """Return a value as a JSON string if it has spaces, quotes or control characters; else as it is."""
    if type(value) in _NEVER_QUOTED_TYPES:
        return value
    text = str(value)
    if text.isprintable() and " " not in text and '"' not in text:
        return value
    return json.dumps(text, ensure_ascii=not text.isprintable())


def _copy_fields_to_record(record: logging.LogRecord) -> bool:
    action, positions = _parse_log_template(str(record.msg))
    values = {"action": action, **vars(record).pop(_EXTRA_ATTRIBUTE, {})}
    if isinstance(record.args, tuple):
        values |= {positions[index]: each for index, each in enumerate(record.args) if index in positions}
    for name, value in values.items():
        # Don't overwrite attributes that the project's own record factory has set.
        vars(record).setdefault(name, value if isinstance(value, int | float | None) else str(value))
    return True


@lru_cache(maxsize=256)
def _parse_log_template(template: str) -> tuple[Any, dict[int, str]]:
    """Return a log template's constant ``action=`` value, and the record attribute for each argument."""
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
