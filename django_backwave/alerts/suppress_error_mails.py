"""Keeps the log records about a job's end from Django's ``AdminEmailHandler``, and from no other handler."""

import logging

from django.utils.log import AdminEmailHandler

from django_backwave import conf, mistakes
from django_backwave.base.internal_signals import reporting_attempt
from django_backwave.compat import tasks_logger

_CELERYS = ("celery.app.trace", "celery.worker.request")
_OURS = ("django_backwave.worker", "django_backwave.celery")
_ENDS = ("action=attempt_ended", "action=lease_expired", "action=task_failed", "action=message_refused")


def hold_back() -> None:
    """Watch the loggers that tell of jobs' ends."""
    for name in (tasks_logger.name, *_CELERYS, *_OURS):
        logging.getLogger(name).addFilter(_mark)


def _mark(record: logging.LogRecord) -> bool:
    """Handlers are looked up each time, because projects add them late, as in Celery's signals."""
    if record.levelno >= logging.WARNING and conf.value("ALERT") and _is_of_end(record):
        vars(record)["_backwave_unmailed"] = True  # a handler may get it in another thread
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None:
            for handler in logger.handlers:
                behind_queue = getattr(getattr(handler, "listener", None), "handlers", ())
                for each in (handler, *behind_queue):
                    if isinstance(each, AdminEmailHandler):
                        each.addFilter(_is_mailed)
            logger = logger.parent
    return True


def _is_of_end(record: logging.LogRecord) -> bool:
    """The tasks of another backend or broker are in no digest, so their mails stay."""
    if record.name in _OURS:
        return str(record.msg).startswith(_ENDS)
    return reporting_attempt.get() or (record.name in _CELERYS and bool(mistakes.running.get()))


def _is_mailed(record: logging.LogRecord) -> bool:
    return "_backwave_unmailed" not in vars(record)
