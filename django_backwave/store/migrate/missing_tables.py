"""Explains the error of a project's data migration that enqueues before this app's tables are migrated."""

import pkgutil
from collections.abc import Callable
from typing import Any

from django.db import DatabaseError, connections

from django_backwave import migrations
from django_backwave.store.database.errors import is_missing_from_schema
from django_backwave.store.database.execute_wrappers import install_execute_wrapper


def start_explaining_errors(*, migrated: str) -> None:
    """Add a note on how to fix it to each error about a missing BackWave table or column, from now on."""
    stop_explaining_errors(migrated=migrated)  # an earlier run that failed has left its wrappers in place
    for connection in _connections_to_wrap(migrated):
        install_execute_wrapper(connection, _MissingTableExplainer(is_migrated=connection.alias == migrated))


def stop_explaining_errors(*, migrated: str) -> None:
    """Remove the wrappers that ``start_explaining_errors`` has added to this thread's connections."""
    for connection in _connections_to_wrap(migrated):
        wrappers = connection.execute_wrappers
        wrappers[:] = [each for each in wrappers if not isinstance(each, _MissingTableExplainer)]


def _connections_to_wrap(migrated: str) -> set[Any]:
    """Return the connection that is being migrated, and all others that this thread has initialized.

    Those include the connection to the jobs' database, which the system checks have already used.
    """
    return {connections[migrated], *connections.all(initialized_only=True)}


class _MissingTableExplainer:
    def __init__(self, *, is_migrated: bool) -> None:
        self._is_migrated = is_migrated

    def __call__(self, run: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
        try:
            return run(sql, params, many, context)
        except DatabaseError as error:
            remedy = self._remedy(context["connection"].alias)
            # On SQLite, Django raises a second error while it leaves the failed migration. That error is
            # printed last, so it gets the note too.
            is_follow_up = remedy in getattr(error.__cause__, "__notes__", ())
            if is_follow_up or ("django_backwave_" in str(sql) and is_missing_from_schema(error)):
                error.add_note(remedy)
            raise

    def _remedy(self, alias: str) -> str:
        problem = f"The tables of django_backwave are missing or out of date in the database {alias!r}."
        if not self._is_migrated:
            return f"{problem} Run this first: manage.py migrate django_backwave --database {alias}"
        latest = max(
            each.name for each in pkgutil.iter_modules(migrations.__path__) if each.name[0].isdigit()
        )
        return (
            f"{problem} If a migration of yours enqueues jobs or uses these tables, add "
            f'("django_backwave", "{latest}") to its dependencies.'
        )
