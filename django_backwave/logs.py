"""The package's loggers. They quote values, so that a line's ``field=value`` pairs can always be parsed."""

import json
import logging
import re
from functools import lru_cache
from uuid import UUID

_PLACEHOLDER = re.compile(r"=?%[\d.]*[a-z]")

#: Types whose text never needs quotes. To make that of a UUID takes longer than to look at all other values.
_ONE_WORD = frozenset({UUID, int})


def get_logger(part: str) -> logging.Logger:
    """Return the logger ``django_backwave.<part>``."""
    logger = logging.getLogger(f"django_backwave.{part}")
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


def _quote_fields(record: logging.LogRecord) -> bool:
    if record.args and isinstance(record.args, tuple):
        fields = _fields(str(record.msg))
        record.args = tuple([quoted(each) if at in fields else each for at, each in enumerate(record.args)])
    return True


@lru_cache(maxsize=256)
def _fields(template: str) -> set[int]:
    """Return the positions of the arguments that are values of fields."""
    return {at for at, each in enumerate(_PLACEHOLDER.findall(template)) if each == "=%s"}
