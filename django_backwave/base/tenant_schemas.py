"""Reads and sets the schemas that django-tenants keeps on Django's connection objects.

Each thread and each event loop has its own such objects, and a new one is in the public schema. So the
schemas must be carried along wherever a job's code changes its thread. Nothing here makes a query.
"""

from collections.abc import Callable, Iterator
from typing import Any

from django.db import connections

from django_backwave.base.tenant_apps import public_schema_name
from django_backwave.core.frozen_errors import frozen_safe_contextmanager

#: The value of ``connection.tenant`` by alias. An alias that is left out is in the public schema.
type Schemas = dict[str, Any]


def read() -> Schemas:
    """Return the schemas of this thread's connections. The dict is empty without django-tenants."""
    known: Any = connections.all(initialized_only=True)
    return {each.alias: each.tenant for each in known if has_schemas(each)}


def has_schemas(connection: Any) -> bool:
    """Whether this connection has the database engine of django-tenants."""
    return hasattr(connection, "set_schema_to_public")


def has_unsent_switch_to_public(connection: Any) -> bool:
    """Whether the connection is in the public schema, but the server still has an earlier search path.

    django-tenants sends the path with the next cursor after a switch.
    """
    is_unsent = getattr(connection, "search_path_set_schemas", ()) is None
    return is_unsent and connection.schema_name == public_schema_name()


def switch_to(schemas: Schemas) -> None:
    """Give this thread's connections these schemas."""
    for alias in read() | schemas:
        connection: Any = connections[alias]
        if alias in schemas:
            connection.set_tenant(schemas[alias])
        else:
            connection.set_schema_to_public()


@frozen_safe_contextmanager
def switched_to(schemas: Schemas) -> Iterator[None]:
    """Run a block in these schemas. Afterwards, also undo any ``set_tenant()`` that it has called."""
    former = read()
    switch_to(schemas)
    try:
        yield
    finally:
        switch_to(former)


def call_in_schemas[Result](schemas: Schemas, function: Callable[[], Result]) -> Result:
    """Call a function in the schemas that another thread has read."""
    with switched_to(schemas):
        return function()
