"""Limits the error reports that Django mails to ``ADMINS`` for a failing health check.

The state is in the process's memory, because the database or the cache may be the very thing that is down.
"""

import logging
import math
import threading
from collections.abc import Hashable

from django.http import HttpRequest

from django_backwave.base.error_mails import suppress_mail
from django_backwave.store.database import clock

#: A check that keeps failing is reported again after this long.
REPEAT_AFTER_SECONDS = 3600.0

#: The most failing checks that are remembered.
MAX_CHECKS = 100

#: The key in ``request.META`` that marks a failure which has been mailed already.
_IS_REPEAT = "django_backwave.repeated_failure"

_lock = threading.Lock()
_reported_at: dict[Hashable, float] = {}


def record_failure(check: Hashable, request: HttpRequest) -> None:
    """Let Django mail only a check's first failure. Other log handlers get each one, and may count them."""
    now = clock.monotonic()
    with _lock:
        if now - _reported_at.get(check, -math.inf) >= REPEAT_AFTER_SECONDS:
            if len(_reported_at) >= MAX_CHECKS:
                _reported_at.clear()  # bounds the memory, at the cost of an early repeat
            _reported_at[check] = now
            return
    request.META[_IS_REPEAT] = True
    logging.getLogger("django.request").addFilter(_suppress_mail_of_repeat)


def _suppress_mail_of_repeat(record: logging.LogRecord) -> bool:
    request = getattr(record, "request", None)
    if isinstance(request, HttpRequest) and _IS_REPEAT in request.META and not record.exc_info:
        suppress_mail(record)
    return True


def record_success(check: Hashable) -> None:
    """Let the check's next failure be reported."""
    with _lock:
        _reported_at.pop(check, None)
