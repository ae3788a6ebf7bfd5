"""Stand-ins for the modules that only a request to the admin needs.

Every process of a project imports the ModelAdmins and their filters, and most never show one of our pages.
So those modules import the rest under ``TYPE_CHECKING``, and else take a stand-in from here. They must not
use it while they load or in ``get_urls()``.
"""

from functools import cache
from importlib import import_module
from typing import Any

_loaded = cache(import_module)


class later:  # noqa: N801 - it is used as a function is
    """Stands for a module of this package, and loads it at its first use."""

    def __init__(self, path: str) -> None:
        self._path = f"django_backwave.{path}"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # copy, inspect and doctest probe for such names
            raise AttributeError(name)
        return getattr(_loaded(self._path), name)
