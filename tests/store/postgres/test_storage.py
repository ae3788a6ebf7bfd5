"""How PostgreSQL stores the jobs."""

from __future__ import annotations

from importlib import import_module

import pytest
from django.apps import apps
from django.db import connection

from django_backwave.models import Job

pytestmark = pytest.mark.django_db

migration = import_module("django_backwave.migrations.0008_primary_key_room")


def primary_key_storage_options():
    """Return the storage options of the primary key."""
    with connection.cursor() as cursor:
        index = f"{Job._meta.db_table}_pkey"
        cursor.execute("SELECT reloptions FROM pg_class WHERE relname = %s", [index])
        return cursor.fetchone()[0]


@pytest.mark.only_on("postgres")
def test_primary_key_index_has_fillfactor_70():
    assert primary_key_storage_options() == ["fillfactor=70"]


@pytest.mark.only_on("postgres")
def test_fillfactor_migration_is_reversible():
    with connection.schema_editor() as editor:
        migration.leave_none(apps, editor)
        assert primary_key_storage_options() is None
        migration.leave_room(apps, editor)
        assert primary_key_storage_options() == ["fillfactor=70"]


@pytest.mark.only_on("sqlite", "mysql")
def test_fillfactor_migration_runs_no_sql_on_other_databases(django_assert_num_queries):
    editor = connection.schema_editor(collect_sql=True)
    with django_assert_num_queries(0):
        migration.leave_room(apps, editor)
        migration.leave_none(apps, editor)
    assert editor.collected_sql == []
