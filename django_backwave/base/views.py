"""A decorator that the admin's views and the monitoring views share."""

from collections.abc import Callable
from typing import Any

from django.db import connections, transaction


def non_atomic_view[View: Callable[..., Any]](view: View) -> View:
    """Keep ATOMIC_REQUESTS from opening a transaction around a view, on every database."""
    for alias in connections:
        view = transaction.non_atomic_requests(using=alias)(view)
    return view
