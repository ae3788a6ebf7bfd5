"""Finds the DB-API connection behind the wrapper that a third-party database engine puts around it."""

from typing import Any


def unwrap_connection(raw: Any) -> Any:
    """Return the database library's own object for ``connection.connection``.

    An engine that pools with SQLAlchemy, such as django-db-connection-pool, makes a new wrapper at each
    checkout. The wrapper doesn't forward attribute assignments, and its ``close()`` leaves the session open.
    """
    return getattr(raw, "driver_connection", raw)


def is_from_wrapper_pool(raw: Any) -> bool:
    """Whether ``connection.connection`` is a pool's wrapper, so that another thread may get it next."""
    return unwrap_connection(raw) is not raw
