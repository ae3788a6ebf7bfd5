"""Lazy imports for the modules that only admin requests need.

Every process of a project imports the ModelAdmins and their filters, but most never serve an admin page.
To keep startup fast, the modules that define these classes import their other dependencies only under
``TYPE_CHECKING``, and use a ``lazy_module`` at run time. They must not access a lazy module at import time
or in ``get_urls()``, because every process would then import it after all.
"""

from functools import cache
from importlib import import_module
from typing import Any

_import_cached = cache(import_module)


class lazy_module:  # noqa: N801 - callers use it like a function
    """A proxy for a module of this package. The first attribute access imports the module."""

    def __init__(self, path: str) -> None:
        self._path = f"django_backwave.{path}"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # copy, inspect and doctest probe for dunder names; don't import for them
            raise AttributeError(name)
        return getattr(_import_cached(self._path), name)
