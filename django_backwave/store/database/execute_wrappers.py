"""Installs execute wrappers beside the application's. ``docs/compatibility.md`` lists them for users."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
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


@contextmanager
def temporary_execute_wrapper(connection: BaseDatabaseWrapper, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Wrap the statements of a block that runs the application's code.

    If that code appends a wrapper of its own, Django's ``execute_wrapper()`` would remove it and leave ours.
    """
    connection.execute_wrappers.append(wrapper)
    try:
        yield
    finally:
        with suppress(ValueError):  # the application has removed it
            connection.execute_wrappers.remove(wrapper)
