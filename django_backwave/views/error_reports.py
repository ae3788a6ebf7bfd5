"""Limits the error reports that Django logs, and mails to ``ADMINS``, for a failing health check.

The state is in the process's memory, because the database or the cache may be the very thing that is down.
"""

import math
import threading
from collections.abc import Hashable

from django.http import HttpRequest, HttpResponse
from django.utils.log import log_response

from django_backwave.store.database import clock

#: A check that keeps failing is reported again after this long.
REPEAT_AFTER_SECONDS = 3600.0

#: The most failing checks that are remembered.
MAX_CHECKS = 100

_lock = threading.Lock()
_reported_at: dict[Hashable, float] = {}


def record_failure(check: Hashable, request: HttpRequest, response: HttpResponse) -> None:
    """Leave a check's first failure for Django to report as an error, and log its repeats as warnings."""
    now = clock.monotonic()
    with _lock:
        if now - _reported_at.get(check, -math.inf) >= REPEAT_AFTER_SECONDS:
            if len(_reported_at) >= MAX_CHECKS:
                _reported_at.clear()  # bounds the memory, at the cost of an early repeat
            _reported_at[check] = now
            return
    # Django logs each response only once, so this replaces its error.
    log_response(
        "%s: %s", response.reason_phrase, request.path, response=response, request=request, level="warning"
    )


def record_success(check: Hashable) -> None:
    """Let the check's next failure be reported."""
    with _lock:
        _reported_at.pop(check, None)
