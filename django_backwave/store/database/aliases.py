"""Lists the database aliases that may hold jobs, and compares aliases."""

from django.db import connections, router

from django_backwave import conf
from django_backwave.base import tenants

#: The values of ``connection.vendor`` that the store supports.
VENDORS = ("postgresql", "mysql", "sqlite")


def aliases_with_jobs() -> list[str]:
    """Return one alias for each database that may hold jobs, starting with the main jobs database."""
    found: dict[str, str] = {}
    others = (each for each in conf.value("OTHER_DATABASES") if _may_have_jobs_table(each))
    for alias in (conf.jobs_database(), *others, *(conf.all_job_databases() if conf.shards() else ())):
        if connections[alias].vendor in VENDORS:
            found.setdefault(database_identity(alias), alias)
    return list(found.values())


def _may_have_jobs_table(alias: str) -> bool:
    from django_backwave.models import Job  # this module may load before the models

    with tenants.activated(None):  # the router of django-tenants answers for the current schema
        return router.allow_migrate_model(alias, Job)


def database_identity(alias: str) -> str:
    """Return a string that is equal for two aliases of the same database."""
    return repr([connections[alias].settings_dict[key] for key in ("HOST", "PORT", "NAME", "OPTIONS")])


def is_alias_or_replica_of(alias: str, primary: str) -> bool:
    """Whether an alias is a declared replica of another, or a second name for it."""
    mirrored = connections[alias].settings_dict["TEST"].get("MIRROR")
    return mirrored == primary or database_identity(alias) == database_identity(primary)
