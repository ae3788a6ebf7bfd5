"""Installs execute wrappers beside the application's. ``docs/patches.md`` lists them for users."""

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
    """Wrap the statements of a block. The package uses this in place of Django's ``execute_wrapper()``.

    If the application appends a wrapper of its own within the block, Django would remove that one and leave
    ours. Any block can meet this, because its first query may run the receivers of ``connection_created``.
    """
    connection.execute_wrappers.append(wrapper)
    try:
        yield
    finally:
        with suppress(ValueError):  # the application has removed it
            connection.execute_wrappers.remove(wrapper)
