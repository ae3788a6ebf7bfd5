"""The text that is stored of a record.

It begins with the time in UTC and the level. Its further lines are indented, so none can pass for a record.
"""

import logging
import re
from datetime import UTC, datetime

#: The most characters of one record, and how many of them are from its beginning.
LONGEST, BEGINNING = 4_000, 1_000

#: Finds the time and the level of each record in a log.
START = re.compile(r"^(\d{4}-\d\d-\d\dT[\d:.]{12}Z) (\S+)", re.MULTILINE)

_FORMATTER = logging.Formatter()


def of(record: logging.LogRecord) -> str:
    """Return a record's text, which ends with a line break. The record stays as it is."""
    try:
        parts = [record.getMessage(), record.exc_text, record.stack_info]
        if record.exc_info and not record.exc_text:
            parts[1] = _FORMATTER.formatException(record.exc_info)
    except Exception as error:  # as with logging's own handlers, wrong arguments must not fail the job
        parts = [f"[the record of {record.filename}:{record.lineno} raised {type(error).__name__}]"]
    text = f"{record.levelname} {record.name}: " + "\n".join(filter(None, parts))
    text = "\n    ".join(_cut(text).splitlines())
    at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
    return f"{at.removesuffix('+00:00')}Z {_cut(text)}\n"


def _cut(text: str) -> str:
    return text if len(text) <= LONGEST else f"{text[:BEGINNING]} […] {text[BEGINNING + 5 - LONGEST :]}"
