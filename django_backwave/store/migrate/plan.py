"""Makes ``migrate`` send the statements of our migrations through ``Sender``.

The files of released migrations never change, so this works on the objects that ``migrate`` is about to run.
"""

from collections.abc import Callable, Iterable
from functools import partial

from django.db import connections
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations import CreateModel, Migration
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState

from django_backwave import conf
from django_backwave.store.database.locking import has_row_locks
from django_backwave.store.database.open_transactions import needs_commit
from django_backwave.store.migrate.statements import Sender


def adapt(plan: Iterable[tuple[Migration, bool]], *, using: str, report: Callable[[str], None]) -> None:
    """Prepare the migrations of this app that a plan applies. ``report`` gets a line for each delay.

    Django's own way stays for a new installation, whose tables nobody uses yet; on SQLite, where readers
    block nobody; and inside a transaction, which would keep each lock while it waits for the next.
    """
    ours = [one for one, backwards in plan if one.app_label == "django_backwave" and not backwards]
    if not has_row_locks(using) or needs_commit(connections[using]):
        return
    if any(not one.dependencies and not _was_begun(one, using) for one in ours):
        return
    for migration in ours:
        sender = Sender(str(migration), using=using, timeout=conf.seconds("MIGRATE_TIMEOUT"), report=report)
        # Each statement commits by itself, so that no table stays locked while the next one is awaited.
        migration.atomic = False  # type: ignore[misc]
        migration.apply = partial(_apply, migration, sender)  # type: ignore[method-assign]


def _was_begun(first: Migration, using: str) -> bool:
    """Whether an interrupted run left tables of the first migration, as it does on MariaDB and MySQL.

    Tables with other columns are not its work. To skip them would record a schema that isn't there.
    """
    connection = connections[using]
    if connection.features.can_rollback_ddl:
        return False
    if not (there := _new_tables(first).intersection(connection.introspection.table_names())):
        return False
    models = first.mutate_state(ProjectState()).apps.get_models()
    with connection.cursor() as cursor:
        describe = partial(connection.introspection.get_table_description, cursor)
        return all(
            {column.name for column in describe(options.db_table)} == {one.column for one in options.fields}
            for options in (model._meta for model in models)
            if options.db_table in there
        )


def needed_by_data_migrations(
    plan: Iterable[tuple[Migration, bool]], *, using: str
) -> list[tuple[Migration, bool]]:
    """Return the plan for this app, if a data migration comes after only some of its migrations.

    Such a migration depends on what was our latest when it was written, but enqueues with today's code.
    """
    forwards = [one for one, backwards in plan if not backwards]
    if not any(map(_may_enqueue, forwards)):
        return []
    executor = MigrationExecutor(connections[using])
    graph = executor.loader.graph
    latest = graph.leaf_nodes("django_backwave")
    needed = [(one, False) for one, backwards in executor.migration_plan(latest) if not backwards]
    if not needed:
        return []
    tables = connections[using].introspection.table_names()
    if any(_new_tables(one).intersection(tables) for one, _ in needed):
        return []  # as under call_command("migrate", fake=True), which would fail if we created them
    last, _ = needed[-1]
    for migration in filter(_may_enqueue, forwards[: forwards.index(last)] if last in forwards else forwards):
        ancestors = graph.forwards_plan((migration.app_label, migration.name))
        if any(app_label == "django_backwave" for app_label, _ in ancestors):
            return needed
    return []


def _new_tables(migration: Migration) -> set[str]:
    created = (one for one in migration.operations if isinstance(one, CreateModel))
    return {f"{migration.app_label}_{one.name_lower}" for one in created}


def apply_first(plan: Iterable[tuple[Migration, bool]], *, using: str) -> None:
    """Apply this app's migrations now, if a data migration of the project, which may enqueue, is before one.

    Django goes by the apps' names. ``run_before`` would make the history of each older database inconsistent.
    """
    forwards = [one for one, backwards in plan if not backwards]
    ours = [one for one in forwards if one.app_label == "django_backwave"]
    if not ours or not any(map(_may_enqueue, forwards[: forwards.index(ours[-1])])):
        return
    executor = MigrationExecutor(connections[using])
    # Ours depend on no other app's, but may name one that the executor has replaced with the squashed one.
    state = MigrationLoader(None, replace_migrations=False).project_state(list(ours[0].dependencies))
    for migration in ours:
        state = executor.apply_migration(state, migration)
        migration.apply = partial(_pass_over, migration)  # type: ignore[method-assign]


def _may_enqueue(migration: Migration) -> bool:
    is_of_project = not type(migration).__module__.startswith(("django.", "django_backwave."))
    return is_of_project and any(not each.reduces_to_sql for each in migration.operations)


def _pass_over(migration: Migration, state: ProjectState, editor: BaseDatabaseSchemaEditor) -> ProjectState:
    """Stand in for a migration that is applied already. Django records it, and what it replaces, again."""
    for app_label, name in [(migration.app_label, migration.name), *migration.replaces]:
        MigrationRecorder(editor.connection).record_unapplied(app_label, name)
    return migration.mutate_state(state, preserve=False)


def _apply(
    migration: Migration, sender: Sender, state: ProjectState, editor: BaseDatabaseSchemaEditor
) -> ProjectState:
    with editor.connection.execute_wrapper(sender):
        state = type(migration).apply(migration, state, editor)
        # The editor would send these later, past the wrapper.
        while editor.deferred_sql:
            editor.execute(editor.deferred_sql.pop(0), None)
    return state
