"""Finds Django's ``AdminEmailHandler`` of a log record, and keeps it from mailing that record."""

import logging
from collections.abc import Iterator

from django.utils.log import AdminEmailHandler


def find_mail_handlers(record: logging.LogRecord) -> Iterator[AdminEmailHandler]:
    """Yield the mail handlers of a record's logger and its parents, also those behind a ``QueueHandler``.

    Look them up for each record, because a project may add one after startup, as Celery apps do.
    """
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        for handler in logger.handlers:
            behind_queue = getattr(getattr(handler, "listener", None), "handlers", ())
            yield from (each for each in (handler, *behind_queue) if isinstance(each, AdminEmailHandler))
        logger = logger.parent


def suppress_mail(record: logging.LogRecord) -> None:
    """Mark a record, and make every ``AdminEmailHandler`` skip marked records."""
    vars(record)["_backwave_unmailed"] = True  # mark the record, as a handler may run in another thread
    for handler in find_mail_handlers(record):
        handler.addFilter(_should_mail)


def _should_mail(record: logging.LogRecord) -> bool:
    return "_backwave_unmailed" not in vars(record)
