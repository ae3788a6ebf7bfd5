"""Sends this package's models to the jobs' database when the caller names no database.

Django asks only the project's routers, which know nothing of ``BACKWAVE["DATABASE"]`` or ``on_shard()``.
Without either of those, the routers still decide, and so may read from a replica.
"""

from typing import Any

from django.db import models
from django.db.models.base import ModelBase

from django_backwave import conf


def _database_for(row: models.Model | None) -> str | None:
    """Return the alias for a query, or None if the routers decide. ``row`` is where the query starts from."""
    if not (conf.value("DATABASE") or conf.block_or_worker_database()):
        return None
    if row is None or (loaded_from := row._state.db) is None:
        return conf.jobs_database()
    if loaded_from in conf.all_job_databases():
        return loaded_from
    # The caller has named the database of one of our rows. Only a router knows whether it is a replica.
    # A project's row that refers to a job says nothing of where the job is.
    return None if isinstance(row, RoutedModel) else conf.jobs_database()


def chosen_database(rows: models.QuerySet[Any]) -> str | None:
    """Return the alias that any model's queryset uses without asking the routers, or None if it asks them."""
    given: Any = rows
    alias: str | None = given._db
    return alias or (
        _database_for(given._hints.get("instance")) if isinstance(rows, RoutedQuerySet) else None
    )


class RoutedQuerySet[AnyModel: models.Model](models.QuerySet[AnyModel]):
    """A queryset that uses the jobs' database unless it has ``using()``."""

    @property
    def db(self) -> str:
        """The alias that the query uses."""
        return chosen_database(self) or super().db


class RoutedManager[AnyModel: models.Model](models.Manager[AnyModel]):
    """A manager whose querysets use the jobs' database."""

    _queryset_class = RoutedQuerySet

    @property
    def db(self) -> str:
        """The alias that the manager's queries use."""
        return self.get_queryset().db


class _RoutedModelType(ModelBase):
    @property
    def _base_manager(self) -> Any:
        """The manager with which Django follows a foreign key, and reloads a row.

        ``Meta.base_manager_name`` would need a migration, or else name the manager that filters leases.
        """
        manager: Any = super()._base_manager  # type: ignore[misc]
        if manager.auto_created:
            manager._queryset_class = RoutedQuerySet
        return manager


class RoutedModel(models.Model, metaclass=_RoutedModelType):
    """The base class of this package's models."""

    class Meta:
        abstract = True

    def save(self, *args: Any, using: str | None = None, **kwargs: Any) -> None:
        """Save the row in the database from which it was loaded, or else in the jobs' database."""
        super().save(*args, using=using or _database_for(self), **kwargs)

    def delete(self, using: Any = None, keep_parents: bool = False) -> tuple[int, dict[str, int]]:
        """Delete the row in the database from which it was loaded, or else in the jobs' database."""
        return super().delete(using or _database_for(self), keep_parents)
