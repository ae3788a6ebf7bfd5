"""A new database takes the squashed migration, and can't be told from one that took them one by one."""

from __future__ import annotations

import contextlib
import io
import re
import sys

import pytest
from django.core.management import call_command
from django.db import DatabaseError, connection, connections
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder

from tests.store.migrate.support import (
    MIGRATION_NAMES,
    OLD_ALIAS,
    SQUASHED,
    database_at,
    migrate,
    query_value,
)

APP = "django_backwave"
REPLACED = MIGRATION_NAMES[:30]

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

#: What each server says about a table. Django's introspection leaves out conditions and settings.
QUESTIONS = {
    "sqlite": ["SELECT sql FROM sqlite_master WHERE tbl_name = '{}' ORDER BY name"],
    "mysql": ["SHOW CREATE TABLE {}"],
    "postgresql": [
        "SELECT reloptions FROM pg_class WHERE relname = '{}'",
        """SELECT column_name, data_type, character_maximum_length, is_nullable, column_default,
                  collation_name, is_identity
             FROM information_schema.columns WHERE table_name = '{}' ORDER BY ordinal_position""",
        """SELECT pg_get_indexdef(indexrelid), indisvalid FROM pg_index
            WHERE indrelid = '{}'::regclass ORDER BY 1""",
        """SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint
            WHERE conrelid = '{}'::regclass ORDER BY 1""",
    ],
}


def describe_schema():
    found = {}
    with connections[OLD_ALIAS].cursor() as cursor:
        for table in connections[OLD_ALIAS].introspection.table_names(cursor):
            for question in QUESTIONS[connection.vendor] if table.startswith(APP) else []:
                cursor.execute(question.format(table))
                found.setdefault(table, []).extend(map(str, cursor.fetchall()))
    return found


def recorded_migrations():
    rows = MigrationRecorder(connections[OLD_ALIAS]).migration_qs.filter(app=APP)
    return sorted(rows.values_list("name", flat=True))


def applied_migrations(printed):
    return re.findall(rf"Applying {APP}\.(\w+)", printed)


@pytest.fixture
def project(settings, tmp_path, monkeypatch):
    """Give a function that writes the one migration of the tests' app, which depends on one of ours."""

    def write(dependency, run_before=()):
        (tmp_path / "shop_migrations").mkdir()
        (tmp_path / "shop_migrations/__init__.py").touch()
        (tmp_path / "shop_migrations/0001_initial.py").write_text(
            "from django.db import migrations\n"
            "class Migration(migrations.Migration):\n"
            f"    dependencies = [{(APP, dependency)}]\n"
            f"    run_before = {[(APP, name) for name in run_before]}\n"
        )
        monkeypatch.syspath_prepend(tmp_path)
        settings.MIGRATION_MODULES = {"app": "shop_migrations"}

    yield write
    for name in ("shop_migrations", "shop_migrations.0001_initial"):
        sys.modules.pop(name, None)


def test_squashed_and_individual_migrations_create_the_same_schema():
    with database_at("0001"):
        assert applied_migrations(migrate()) == MIGRATION_NAMES[1:]
        one_by_one = describe_schema()
        # An earlier release knows only the old names, and wants each of them.
        assert recorded_migrations() == [*MIGRATION_NAMES, SQUASHED]
    with database_at("zero"):
        assert applied_migrations(migrate()) == [SQUASHED, *MIGRATION_NAMES[30:]]

        assert describe_schema() == one_by_one
        assert recorded_migrations() == [*MIGRATION_NAMES, SQUASHED]

    jobs = " ".join(one_by_one["django_backwave_job"])
    assert "backwave_unfinished_key" in jobs
    assert ("WHERE" in jobs) == (connection.vendor != "mysql")
    assert ("fillfactor" in jobs) == ("autovacuum" in jobs) == (connection.vendor == "postgresql")


@pytest.mark.only_on("sqlite")
def test_squashed_and_individual_migrations_give_the_same_model_state():
    loader = MigrationLoader(None, replace_migrations=False)

    assert loader.get_migration(APP, SQUASHED).replaces == [(APP, name) for name in REPLACED]
    assert loader.project_state((APP, SQUASHED)) == loader.project_state((APP, REPLACED[-1]))


def test_new_database_migrates_back_to_each_release_and_forward_again():
    schemas = {"zero": {}}
    with database_at("zero"):
        for target in ("0009", "0016", "0024"):
            migrate(target)
            schemas[target] = describe_schema()
    with database_at(MIGRATION_NAMES[-1]):
        newest = describe_schema()
        for target in reversed(schemas):
            migrate(target)
            assert describe_schema() == schemas[target]
        # Django has left the record of the squashed migration, which must mislead neither way.
        migrate("0009")
        assert describe_schema() == schemas["0009"]
        migrate("zero")
        migrate()
        assert describe_schema() == newest

        assert f"Unapplying {APP}.{SQUASHED}" in migrate("zero")
        assert (describe_schema(), recorded_migrations()) == ({}, [])


@pytest.mark.only_on("sqlite")
def test_each_number_names_one_migration():
    loader = MigrationLoader(None)

    assert [loader.get_migration_by_prefix(APP, name[:4]).name for name in MIGRATION_NAMES] == MIGRATION_NAMES
    assert loader.graph.leaf_nodes(APP) == [(APP, MIGRATION_NAMES[-1])]  # what `makemigrations` depends on


@pytest.mark.parametrize("name", ["0001", "0013", "squashed"])
def test_sqlmigrate_shows_the_indexes(name):
    assert "CREATE INDEX" in call_command("sqlmigrate", APP, name, stdout=io.StringIO())


def test_sqlmigrate_gives_each_table_of_the_squashed_migration_a_heading():
    sql = call_command("sqlmigrate", APP, SQUASHED, stdout=io.StringIO())

    assert "-- Create model Worker\n" in sql
    assert sql.count("-- Create model ") == sql.count("CREATE TABLE ")


@pytest.mark.only_on("sqlite")
@pytest.mark.parametrize(
    ("dependency", "start"),
    [
        ("0009_unfinished_key_index", "zero"),
        ("__first__", "0016"),
        ("__first__", "zero"),
        ("0009_unfinished_key_index", "0016"),
    ],
)
def test_project_migration_may_depend_on_a_replaced_migration(project, dependency, start):
    project(dependency)
    with database_at(start):
        call_command("migrate", "app", database=OLD_ALIAS, verbosity=0, skip_checks=True)
        assert (SQUASHED in recorded_migrations()) == (start == "zero")
        migrate()

        assert recorded_migrations() == [*MIGRATION_NAMES, SQUASHED]


@pytest.mark.only_on("sqlite")
def test_a_projects_migration_may_run_between_two_replaced_ones(project):
    with database_at(MIGRATION_NAMES[-1]):
        whole = describe_schema()
    project("0009_unfinished_key_index", run_before=["0010_excluded_queues"])
    with database_at("zero"):
        output = migrate()

        assert re.search(r"0009_\w+\.\.\. OK\s+Applying app.0001_initial... OK\s+Applying \S+0010_", output)
        assert describe_schema() == whole
        assert recorded_migrations() == [*MIGRATION_NAMES, SQUASHED]
        assert applied_migrations(migrate()) == []


@pytest.mark.only_on("sqlite")
def test_migrating_backwards_unapplies_a_dependent_project_migration(project):
    project(MigrationLoader(None).graph.leaf_nodes(APP)[0][1])
    with database_at("zero"):
        call_command("migrate", "app", database=OLD_ALIAS, verbosity=0, skip_checks=True)

        assert "Unapplying app.0001_initial" in migrate("0024")
        assert applied_migrations(migrate()) == MIGRATION_NAMES[24:]


def migrate_with_interrupt(after):
    """Migrate, with Ctrl-C after the first statement for which `after` is true. Say whether there was one."""

    def interrupt(execute, sql, params, *others):
        result = execute(sql, params, *others)
        if after(f"{sql} {params}"):
            raise KeyboardInterrupt
        return result

    with contextlib.suppress(KeyboardInterrupt), connections[OLD_ALIAS].execute_wrapper(interrupt):
        migrate()
        return False
    return True


@pytest.mark.parametrize(
    "statement",
    [
        # Only MySQL keeps the tables of a migration that is interrupted.
        "CREATE TABLE .*_tag",
        "INDEX .backwave_key. ",
        "INSERT.*0004_",
    ],
)
def test_interrupted_initial_migration_can_be_resumed(statement):
    with database_at(MIGRATION_NAMES[-1]):
        whole = describe_schema()
    with database_at("zero"):
        assert migrate_with_interrupt(re.compile(statement).search)
        migrate()

        assert describe_schema() == whole
        assert recorded_migrations() == [*MIGRATION_NAMES, SQUASHED]


@pytest.mark.only_on("mysql")
def test_fake_initial_completes_an_interrupted_initial_migration():
    with database_at(MIGRATION_NAMES[-1]):
        whole = describe_schema()
    with database_at("zero"):
        assert migrate_with_interrupt(re.compile("INDEX .backwave_key. ").search)
        call_command("migrate", APP, database=OLD_ALIAS, fake_initial=True, verbosity=0, skip_checks=True)

        assert describe_schema() == whole


@pytest.mark.only_on("mysql")
def test_an_installation_can_be_interrupted_after_any_statement():
    sent = []

    def is_new(sql):
        return sql.startswith(("CREATE", "ALTER")) and sql not in sent and not sent.append(sql)

    with database_at(MIGRATION_NAMES[-1]):
        whole = describe_schema()
    with database_at("zero"):
        while migrate_with_interrupt(is_new):
            assert len(sent) < 200

        assert len(sent) > 40
        assert describe_schema() == whole


@pytest.mark.only_on("mysql")
def test_migrate_fails_on_unrecorded_tables_with_different_columns():
    with database_at("0024"):
        query_value(OLD_ALIAS, "DELETE FROM django_migrations")

        with pytest.raises(DatabaseError, match="already exists"):
            migrate()
        assert recorded_migrations() == []
