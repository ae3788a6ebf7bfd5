"""What lets the same tests run in a shared schema and under django-tenants."""

from contextlib import nullcontext

from django.apps import apps
from django.db import connection

from django_backwave.base import tenants
from tests.app.models import Account

HAS_SCHEMAS = apps.is_installed("django_tenants")
WORKER_SETTINGS = f"tests.integration.tenants.{'schemas.' if HAS_SCHEMAS else ''}settings"

#: Both tenants, and code without one.
EVERYONE = ["acme", "globex", None]


def as_tenant(name):
    """Return the block that the project's middleware would enter."""
    return nullcontext() if name is None else tenants.configured().activate(name)


def call_as_everyone(function, *args, **kwargs):
    """Make the same call for each of EVERYONE, and return the results in that order."""
    results = []
    for name in EVERYONE:
        with as_tenant(name):
            results.append(function(*args, **kwargs))
    return results


def active_tenant():
    """Return the tenant whose rows a query would see."""
    if not HAS_SCHEMAS:
        return tenants.configured().current()
    with connection.cursor() as cursor:
        cursor.execute("SELECT nullif(current_schema(), 'public')")
        return cursor.fetchone()[0]


def create_tenant(name):
    if HAS_SCHEMAS:
        apps.get_model("schemas.Customer").objects.bulk_create(
            [apps.get_model("schemas.Customer")(schema_name=name)]
        )
        table = Account._meta.db_table
        with connection.cursor() as cursor:
            cursor.execute(f'DROP SCHEMA IF EXISTS "{name}" CASCADE')
            cursor.execute(f'CREATE SCHEMA "{name}" CREATE TABLE {table} (LIKE public.{table} INCLUDING ALL)')


def delete_tenant(name):
    if HAS_SCHEMAS:
        apps.get_model("schemas.Customer").objects.get(schema_name=name).delete()
    else:
        tenants.configured().deleted.add(name)


def refreshed(results, attribute):
    """Return an attribute of each result, as it is now."""
    for result in results:
        result.refresh()
    return [getattr(result, attribute) for result in results]
