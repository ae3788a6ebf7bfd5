"""Installs execute wrappers that outlast a block. ``docs/compatibility.md`` lists them for users."""

from collections.abc import Callable
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper


def install_execute_wrapper(connection: BaseDatabaseWrapper, wrapper: Callable[..., Any]) -> bool:
    """Wrap each later statement of a connection, and return False if the wrapper was installed already.

    The wrapper goes to the front of the list. The caller may be inside a block of Django's
    ``execute_wrapper()``, which removes the last wrapper when it ends, whichever that is.
    """
    if wrapper in connection.execute_wrappers:
        return False
    connection.execute_wrappers.insert(0, wrapper)
    return True
