"""The databases that may have jobs."""

from django.db import connections, router

from django_backwave import conf
from django_backwave.models import Job


def watched() -> list[str]:
    """Return the jobs' database, and the others that may have jobs."""
    found: dict[str, str] = {}
    others = (each for each in conf.value("OTHER_DATABASES") if router.allow_migrate_model(each, Job))
    for alias in (conf.jobs_database(), *others):
        connection = connections[alias]
        if connection.vendor in ("postgresql", "mysql", "sqlite"):
            where = repr([connection.settings_dict[key] for key in ("HOST", "PORT", "NAME", "OPTIONS")])
            found.setdefault(where, alias)
    return list(found.values())
