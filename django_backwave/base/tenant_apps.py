"""Reads in which schemas the settings of django-tenants put this app. It works without that package."""

from collections.abc import Iterable

from django.apps import apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections

APP_NAME = "django_backwave"

TENANT_TABLES_REMEDY = (
    "List django_backwave only among the shared apps. Then note which jobs wait in each tenant's schema, "
    "drop the tables SCHEMA.django_backwave_* there, and enqueue those jobs again."
)


def public_schema_name() -> str:
    """Return the name of the schema that all tenants share."""
    return str(getattr(settings, "PUBLIC_SCHEMA_NAME", "public"))


def database_alias() -> str:
    """Return the alias of the database in which django-tenants keeps its schemas."""
    return str(getattr(settings, "TENANT_DB_ALIAS", DEFAULT_DB_ALIAS))


def has_tenant_schemas(alias: str) -> bool:
    """Whether this is django-tenants' own database, whose connection follows the current tenant."""
    return alias == database_alias() and hasattr(connections[alias], "schema_name")


def is_shared_app() -> bool:
    """Whether this app's tables are created in the public schema."""
    if types := _apps_by_tenant_type():
        return _includes_this_app(types.get(public_schema_name(), ()))
    return _includes_this_app(getattr(settings, "SHARED_APPS", ()))


def settings_that_list_it_for_tenants() -> list[str]:
    """Return the settings, such as ``TENANT_APPS``, because of which tenants get this app's tables."""
    if types := _apps_by_tenant_type():
        return [
            f"TENANT_TYPES[{name!r}]"
            for name, listed in types.items()
            if name != public_schema_name() and _includes_this_app(listed)
        ]
    return ["TENANT_APPS"] if _includes_this_app(getattr(settings, "TENANT_APPS", ())) else []


def _apps_by_tenant_type() -> dict[str, Iterable[str]]:
    if not getattr(settings, "HAS_MULTI_TYPE_TENANTS", False):
        return {}
    return {name: kind.get("APPS", ()) for name, kind in getattr(settings, "TENANT_TYPES", {}).items()}


def _includes_this_app(listed: Iterable[str]) -> bool:
    config = type(apps.get_app_config(APP_NAME))  # a project may list its own subclass
    config_path = f"{config.__module__}.{config.__name__}"
    return any(app == config_path or app.partition(".")[0] == APP_NAME for app in listed)
