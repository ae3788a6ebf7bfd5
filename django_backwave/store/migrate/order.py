"""Makes ``migrate`` apply all of this app's migrations before a project's data migration that may enqueue.

Such a migration depends on the BackWave migration that was the latest when it was written, but enqueues with
today's code. Under Celery it has no such dependency at all, because its ``delay()`` once needed no table.

The added dependencies last for one run only. Declaring them with ``run_before`` would make Django reject the
migration history of each existing database as inconsistent.
"""

import sys
from traceback import walk_stack

from django.db.migrations import Migration
from django.db.migrations.executor import MigrationExecutor

from django_backwave import conf

_APP = "django_backwave"


def put_backwave_migrations_first(plan: list[tuple[Migration, bool]]) -> None:
    """Make the running ``migrate`` apply BackWave's migrations before the project's data migrations.

    This adds dependencies to the migration graph, and appends to ``plan`` any migrations that they require.
    """
    forwards = [one for one, backwards in plan if not backwards]
    data_migrations = [(one.app_label, one.name) for one in forwards if _may_enqueue(one)]
    if not data_migrations or (executor := _applying_executor()) is None:
        return
    graph = executor.loader.graph
    all_need_backwave = conf.has_celery() and any(one.app_label == _APP for one in forwards)
    for latest in graph.leaf_nodes(_APP):
        if latest in executor.loader.applied_migrations:
            continue
        # Project migrations with ``run_before`` may have to precede BackWave's, so those must stay first.
        before_backwave = set(graph.forwards_plan(latest))
        after_backwave = [
            key
            for key in data_migrations
            if key not in before_backwave
            and (all_need_backwave or any(app_label == _APP for app_label, _ in graph.forwards_plan(key)))
        ]
        for key in after_backwave:
            graph.add_dependency(graph.nodes[key], key, latest)
        if after_backwave:
            plan.extend([step for step in executor.migration_plan([latest]) if step not in plan])


def _may_enqueue(migration: Migration) -> bool:
    is_of_project = not type(migration).__module__.startswith(("django.", "django_backwave."))
    return is_of_project and any(not each.reduces_to_sql for each in migration.operations)


def _applying_executor() -> MigrationExecutor | None:
    """Return the executor of the running ``migrate``, or None if that only fakes its migrations.

    ``pre_migrate`` gets neither the executor nor ``--fake``, so this reads the command's local variables.
    """
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code.co_name == "handle":
            executor, options = frame.f_locals.get("executor"), frame.f_locals.get("options")
            if isinstance(executor, MigrationExecutor) and isinstance(options, dict):
                return None if options.get("fake") else executor
    return None
