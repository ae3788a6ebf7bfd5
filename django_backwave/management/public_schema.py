"""Lets a command find the jobs while django-tenants has activated a tenant, as ``tenant_command`` does."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager

from django.core.management.base import CommandError, OutputWrapper
from django.db import DatabaseError, connections

from django_backwave import conf, shards
from django_backwave.base import tenant_apps, tenant_schemas
from django_backwave.models import Job
from django_backwave.store.database.errors import one_line_message


@contextmanager
def in_schema_of_jobs(
    aliases: Iterable[str | None], *, notify: OutputWrapper | None, returncode: int = 1
) -> Iterator[None]:
    """Run a block in the public schema, unless the current tenant has this package's tables itself.

    Queries would find the public tables anyway, but introspection, routers and the record of migrations
    answer only for the current schema. This doesn't use ``TENANTS``, which may be missing or wrong.

    Args:
        aliases: The databases that the command works on. None stands for the jobs' database.
        notify: Where to say that the command isn't limited to the tenant.
        returncode: The exit code if a database can't be reached.
    """
    public = tenant_apps.public_schema_name()
    names = {alias: tenant.schema_name for alias, tenant in tenant_schemas.read().items()}
    active = {alias: name for alias, name in names.items() if name != public}
    if not active:
        yield
        return
    jobs_alias = conf.jobs_database()
    in_tenant_schema = {alias or jobs_alias for alias in aliases} & active.keys()
    has_own_tables = any(_has_job_table(alias, returncode) for alias in in_tenant_schema)
    if notify is not None and not has_own_tables:
        tenant = next(iter(active.values()))
        notify.write(
            f"This command is not limited to {tenant!r}. "
            "It acts for all tenants in each database that it uses.",
            style_func=str,
        )
    with ExitStack() as stack:
        if in_tenant_schema and not has_own_tables:
            stack.enter_context(tenant_schemas.switched_to({}))
            if conf.jobs_database() != jobs_alias:  # a router has chosen the database by the tenant
                stack.enter_context(shards.in_database(jobs_alias))
        yield


def _has_job_table(using: str, returncode: int) -> bool:
    try:
        return Job._meta.db_table in connections[using].introspection.table_names()
    except DatabaseError as error:
        raise CommandError(
            f"Database {using!r} cannot be reached: {one_line_message(error)}", returncode=returncode
        ) from error
