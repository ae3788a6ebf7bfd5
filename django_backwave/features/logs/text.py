"""Formats a log record for storage.

The text begins with the time in UTC and the level. Further lines are indented, so none looks like a record.
"""

import logging
import re
from datetime import UTC, datetime
from typing import Any

from django_backwave.base.masking import mask_secrets

#: The most characters that are stored of one log record.
MAX_RECORD_LENGTH = 4_000

#: A record that is too long loses its middle. This many characters of its beginning are kept.
RECORD_HEAD_LENGTH = 1_000

#: Finds the time and the level of each record in a log.
RECORD_START = re.compile(r"^(\d{4}-\d\d-\d\dT[\d:.]{12}Z) (\S+)", re.MULTILINE)

#: The attributes that are added to each log record of a job.
JOB_ATTRIBUTES = ("job_id", "job_name")

#: These keys of a structlog event are left out of the stored line, because their values are already shown
#: elsewhere in the line or on the job's page.
_REDUNDANT_EVENT_KEYS = {"event", "level", "logger", "timestamp", "exc_info", "exception", *JOB_ATTRIBUTES}

_FORMATTER = logging.Formatter()


def format_record(record: logging.LogRecord) -> str:
    """Return a record's text and a line break, without the attempt's secrets. The record is not modified."""
    try:
        parts = [_format_message(record), record.exc_text, record.stack_info]
        if record.exc_info and not record.exc_text:
            parts[1] = _FORMATTER.formatException(record.exc_info)
    except Exception as error:  # as with logging's own handlers, wrong arguments must not fail the job
        parts = [f"[the record of {record.filename}:{record.lineno} raised {type(error).__name__}]"]
    text = f"{record.levelname} {record.name}: " + mask_secrets("\n".join(filter(None, parts)))
    text = "\n    ".join(_truncate_middle(text).splitlines())
    at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
    return f"{at.removesuffix('+00:00')}Z {_truncate_middle(text)}\n"


def structlog_event(record: logging.LogRecord) -> dict[str, Any] | None:
    """Return the event that structlog has left in a record for its ``ProcessorFormatter``, if any."""
    return record.msg if isinstance(record.msg, dict) and "event" in record.msg else None


def _format_message(record: logging.LogRecord) -> str:
    if (event := structlog_event(record)) is None:
        return record.getMessage()
    pairs = (f"{name}={value!r}" for name, value in event.items() if name not in _REDUNDANT_EVENT_KEYS)
    line = " ".join([str(event["event"]), *pairs])
    return f"{line}\n{event['exception']}" if "exception" in event and not record.exc_info else line


def _truncate_middle(text: str) -> str:
    return (
        text
        if len(text) <= MAX_RECORD_LENGTH
        else f"{text[:RECORD_HEAD_LENGTH]} […] {text[RECORD_HEAD_LENGTH + 5 - MAX_RECORD_LENGTH :]}"
    )
