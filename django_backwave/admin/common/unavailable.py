"""The 503 page that replaces a server error when the database is unreachable or locked."""

from collections.abc import Callable
from functools import wraps
from typing import Any

from django.contrib.admin import AdminSite
from django.db import OperationalError, connections
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.translation import gettext as _

from django_backwave import system
from django_backwave.conf import jobs_database
from django_backwave.logs import get_logger
from django_backwave.store.database.errors import is_lock_timeout, one_line_message
from django_backwave.store.database.sqlite_write_lock import take_sqlite_write_lock

logger = get_logger("monitoring")


def error_response(request: HttpRequest, site: AdminSite, alias: str, error: Exception) -> HttpResponse:
    """Log a database error, and return the 503 page that reports it."""
    line = "action=admin_unavailable database=%s error=%s: %s"
    logger.warning(line, alias, type(error).__name__, one_line_message(error), exc_info=error)
    request.current_app = site.name
    is_locked = is_lock_timeout(error)
    title = (
        _("The database %(database)s is locked")
        if is_locked
        else _("The database %(database)s is not available")
    )
    context = site.each_context(request) | {
        "title": title % {"database": alias},
        "database": alias,
        "argument": system.shell_quote(alias),
        "is_locked": is_locked,
    }
    return TemplateResponse(request, "admin/django_backwave/unavailable.html", context, status=503).render()


def handle_lock_timeout(view: Callable[..., Any], site: AdminSite) -> Callable[..., Any]:
    """Wrap a view so that a POST waits for SQLite's write lock, and a lock timeout gives the 503 page."""

    @wraps(view)
    def wrapper(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
        try:
            # SQLite waits for its write lock only if the transaction has read nothing yet. Under
            # ATOMIC_REQUESTS, take the lock now, before the view reads the session and the user.
            if request.method == "POST":
                take_sqlite_write_lock(jobs_database())
            return view(request, *args, **kwargs)
        except OperationalError as error:
            # Under ATOMIC_REQUESTS the error must propagate, to roll back the request's transactions.
            in_transaction = any(each.in_atomic_block for each in connections.all(initialized_only=True))
            if in_transaction or not is_lock_timeout(error):
                raise
            return error_response(request, site, jobs_database(), error)

    return wrapper
