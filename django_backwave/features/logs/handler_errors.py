"""Keeps the error of a log handler from interrupting the worker, or from changing a job's outcome."""

import logging
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache

from django.db import Error, connections

from django_backwave.base.masking import mask_secrets
from django_backwave.core.error_chains import walk_error_chain
from django_backwave.store.database.open_transactions import handler_has_transaction
from django_backwave.worker.project.logger_guard import GUARDED_PREFIXES
from django_backwave.worker.reporting.mail_sender import this_thread

type CallHandlers = Callable[[logging.Logger, logging.LogRecord], None]

#: Has an item for each worker or consumer that runs in this process. Tests may run several in threads.
_running_workers: list[None] = []


@contextmanager
def surviving_log_handler_errors() -> Iterator[None]:
    """Only print the errors that log handlers raise at our own lines. For workers and consumers."""
    _patch_for_startup()
    _running_workers.append(None)
    try:
        yield
    finally:
        _running_workers.pop()


@cache
def _patch_for_startup() -> None:
    """Cover the time until ``capture.py`` adds its wrapper.

    That one comes after the project's imports, so that the project's own wrappers see each record's job.
    """
    logging.Logger.callHandlers = with_tolerance(logging.Logger.callHandlers)  # type: ignore[assignment,method-assign]


def with_tolerance(original: CallHandlers) -> CallHandlers:
    """Wrap ``Logger.callHandlers``, so that it prints the errors that are tolerated and raises the others.

    The wrapper also tells ``mail_sender.py`` which mails come from a log handler.
    """

    def call_handlers(self: logging.Logger, record: logging.LogRecord) -> None:
        being_handled = sys.exception()
        was_in_log_handler, this_thread.is_in_log_handler = this_thread.is_in_log_handler, True
        try:
            original(self, record)
        except Exception as error:
            if not _is_tolerated(error, record, being_handled):
                raise
            _print_error(error, record)
        finally:
            this_thread.is_in_log_handler = was_in_log_handler

    return call_handlers


def _is_tolerated(error: Exception, record: logging.LogRecord, being_handled: BaseException | None) -> bool:
    """Whether a log handler's error is only printed. That never applies to the project's own log calls.

    ``being_handled`` is the exception in whose ``except`` block the record was logged, if any.
    """
    # Outside a worker, an error may be meant to fail a test, unless it is an outage. With ``MAILERS``,
    # Django's mail handler raises OSError while the mail server is down.
    is_survivable = bool(_running_workers) or isinstance(error, OSError)
    if not (is_survivable and record.name.startswith(GUARDED_PREFIXES)):
        return False
    # A failed query may have broken an open transaction, whose writes would then be lost in silence.
    has_query_failed = any(isinstance(each, Error) for each in walk_error_chain(error, until=being_handled))
    return not (has_query_failed and _has_open_transaction())


def _print_error(error: Exception, record: logging.LogRecord) -> None:
    """Print a log handler's error and the record's message to standard error. Never raises."""
    if logging.raiseExceptions:
        # Standard error may be closed, or Celery may have redirected it to the same log handler.
        with suppress(Exception):
            # Unlike ``Handler.handleError()``, mask the text: the chain may include the job's own error.
            report = "".join(traceback.format_exception(error))
            sys.stderr.write(mask_secrets(f"--- Logging error ---\n{report}Message: {record.getMessage()}\n"))


def _has_open_transaction() -> bool:
    return any(
        handler_has_transaction(connection.alias, ask_server=False)
        for connection in connections.all(initialized_only=True)
    )
