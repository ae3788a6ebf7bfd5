"""Checks that no tenant of django-tenants has tables of this app, which would hide the shared ones."""

from collections.abc import Iterator

from django.apps import apps
from django.conf import settings
from django.db import connections

from django_backwave.base import tenant_apps
from django_backwave.models import Job
from django_backwave.monitoring.doctor.results import CheckResult, Severity
from django_backwave.why_messages import join_first_names

_SCHEMAS_WITH_TABLE_SQL = "SELECT schemaname FROM pg_tables WHERE tablename = %s AND schemaname <> %s"


def check_tenant_tables(*, using: str) -> Iterator[CheckResult]:
    """Report the settings that give tenants such tables, and the tables, which outlast those settings."""
    listed_in, schemas = tenant_apps.settings_that_list_it_for_tenants(), _tenants_with_job_table(using)
    causes = [f"django_backwave is in {', '.join(listed_in)}."] if listed_in else []
    if schemas:
        causes.append(f"These tenants have their own table of jobs: {join_first_names(schemas)}.")
    if causes:
        yield CheckResult(
            check="tenant-tables",
            severity=Severity.WARNING,
            text=f"{' '.join(causes)} No worker finds a job that is stored in a tenant's schema.",
            remedy=tenant_apps.TENANT_TABLES_REMEDY,
        )


def _tenants_with_job_table(using: str) -> list[str]:
    with connections[using].cursor() as cursor:
        cursor.execute(_SCHEMAS_WITH_TABLE_SQL, [Job._meta.db_table, tenant_apps.public_schema_name()])
        schemas = {name for (name,) in cursor.fetchall()}
    if not schemas:
        return []
    tenants = apps.get_model(getattr(settings, "TENANT_MODEL", ""))._base_manager.using(using)
    return sorted(schemas.intersection(tenants.values_list("schema_name", flat=True)))
