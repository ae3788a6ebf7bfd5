"""Copies a connection's settings, so that the copy can get other options.

Django's ``copy()`` makes a deep copy, which fails if ``OPTIONS`` has an object such as an ``SSLContext``.
"""

from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper


def copy_settings(settings: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of an entry of ``DATABASES``, in which the keys of ``OPTIONS`` may be changed too."""
    return settings | {"OPTIONS": dict(settings["OPTIONS"])}


def copy_connection(connection: BaseDatabaseWrapper, alias: str | None = None) -> BaseDatabaseWrapper:
    """Return an unopened connection with a copy of another's settings."""
    return type(connection)(copy_settings(connection.settings_dict), alias or connection.alias)
