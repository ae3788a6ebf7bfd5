"""Keeps Django's cache of ``ContentType`` separate for each schema of django-tenants.

django-tenants clears that cache whenever a connection changes its schema. That isn't enough in a worker,
whose threads share the cache while they are in different schemas.
"""

import asyncio
import os
from collections.abc import Iterator, MutableMapping
from contextvars import ContextVar
from typing import Any

from django.apps import apps
from django.db import connections
from django_tenants.utils import get_public_schema_name

#: The name of each alias's schema, in the last sync code of this context that used or cleared the cache.
#: ``sync_to_async`` and ``async_to_sync`` pass it on to the coroutine.
_schemas_of_sync_code: ContextVar[dict[str, str] | None] = ContextVar("backwave_cache_schemas", default=None)


def separate_cache_by_schema() -> None:
    """Patch the class of ``ContentType.objects``. Django copies managers, so an instance is not enough."""
    manager_class: Any = type(apps.get_model("contenttypes", "ContentType").objects)
    if "_cache" not in vars(manager_class):
        manager_class._cache = property(_get_cache, _set_cache)


def _get_cache(manager: object) -> "_CacheOfCurrentSchema":
    return _CacheOfCurrentSchema(vars(manager)["_cache"])


def _set_cache(manager: object, entries: Any) -> None:
    vars(manager)["_cache"] = entries


class _CacheOfCurrentSchema(MutableMapping[str, Any]):
    """A view of a manager's cache. Django's keys are aliases, and this adds each alias's schema to them."""

    def __init__(self, entries: dict[Any, Any]) -> None:
        self._entries, self._schemas = entries, _schemas_for_queries()

    def _key(self, alias: str) -> tuple[str, str]:
        return alias, self._schemas.get(alias) or get_public_schema_name()

    def __getitem__(self, alias: str) -> Any:
        return self._entries[self._key(alias)]

    def __setitem__(self, alias: str, content_types: Any) -> None:
        self._entries[self._key(alias)] = content_types

    def __delitem__(self, alias: str) -> None:
        del self._entries[self._key(alias)]

    def __iter__(self) -> Iterator[str]:
        return (alias for alias in connections if alias in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def clear(self) -> None:
        """Forget every schema's entries, as ``clear_cache()`` promises. That also bounds the cache's size."""
        self._entries.clear()


def _schemas_for_queries() -> dict[str, str]:
    """Return the schemas in which the calling code's queries run, by alias. A missing alias is in public."""
    if _must_query_in_another_thread():
        return _schemas_of_sync_code.get() or {}
    # Don't create a connection object: under django-tenants, its constructor clears the cache.
    known: Any = connections.all(initialized_only=True)
    schemas = {each.alias: each.schema_name for each in known if hasattr(each, "schema_name")}
    _schemas_of_sync_code.set(schemas)
    return schemas


def _must_query_in_another_thread() -> bool:
    return asyncio._get_running_loop() is not None and not os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE")
