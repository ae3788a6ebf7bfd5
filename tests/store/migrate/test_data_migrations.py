"""A project's data migration that enqueues before this app's migrations have run."""

import sys
from uuid import uuid4

import pytest
from django.core.management import call_command
from django.db import DatabaseError, connections
from django.db.migrations.recorder import MigrationRecorder

from django_backwave.models import Job, JobSequence
from django_backwave.store.database.errors import is_missing_from_schema
from tests.store.migrate.support import MIGRATION_NAMES, OLD_ALIAS, SQUASHED, database_at

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]

MIGRATION = """
from django.db import migrations

from django_backwave.models import Job
from django_backwave.store.enqueue.enqueue import insert_one
from tests.support.factories import new_job


def forwards(apps, editor):
    {statement}


class Migration(migrations.Migration):
    dependencies = {dependencies}
    operations = [migrations.RunPython(forwards)]
"""

ENQUEUE = "insert_one(new_job(lane='crm'), using=editor.connection.alias)"
ENQUEUE_AND_READ = f"{ENQUEUE}; list(Job.objects.using(editor.connection.alias))"

LAST_OF_0_5 = ("django_backwave", "0031_enqueue_permission")

BEFORE_OURS = """
from django.db import migrations


def forwards(apps, editor):
    assert "django_backwave_job" not in editor.connection.introspection.table_names()


class Migration(migrations.Migration):
    run_before = [("django_backwave", "0001_initial")]
    operations = [migrations.RunPython(forwards)]
"""


@pytest.fixture
def run_data_migration(tmp_path, monkeypatch, settings):
    """Migrate the tests' app with one data migration in place of its own."""

    def migrate(statement, dependencies=(), *, earlier=None, **options):
        package = f"data_migrations_{uuid4().hex}"
        (folder := tmp_path / package).mkdir()
        (folder / "__init__.py").touch()
        if earlier:
            (folder / "0000_earlier.py").write_text(earlier)
            dependencies = [*dependencies, ("app", "0000_earlier")]
        text = MIGRATION.format(statement=statement, dependencies=list(dependencies))
        (folder / "0001_enqueue.py").write_text(text)
        monkeypatch.syspath_prepend(tmp_path)
        settings.MIGRATION_MODULES = {"app": package}
        call_command("migrate", "app", database=OLD_ALIAS, verbosity=0, skip_checks=True, **options)

    return migrate


@pytest.mark.parametrize("start", ["zero", MIGRATION_NAMES[0]], ids=["no table", "no column"])
def test_data_migration_fails_until_it_depends_on_ours(run_data_migration, start):
    with database_at(start), pytest.raises(DatabaseError) as raised:
        run_data_migration(ENQUEUE)
    # On SQLite, Django raises a second error while it leaves the failed migration.
    assert is_missing_from_schema(raised.value) or is_missing_from_schema(raised.value.__cause__)

    with database_at(start):
        run_data_migration(ENQUEUE, [("django_backwave", MIGRATION_NAMES[-1])])

        assert Job.objects.using(OLD_ALIAS).count() == 1


def recorded_migrations():
    ours = MigrationRecorder(connections[OLD_ALIAS]).migration_qs.filter(app="django_backwave")
    return sorted(ours.values_list("name", flat=True))


@pytest.mark.parametrize("start", ["zero", "0024", "0031_enqueue_permission"])
def test_data_migration_depending_on_an_older_release_can_enqueue(run_data_migration, start):
    with database_at(start):
        run_data_migration(ENQUEUE_AND_READ, [LAST_OF_0_5])

        assert Job.objects.using(OLD_ALIAS).count() == 1
        assert recorded_migrations() == [*MIGRATION_NAMES, SQUASHED]


def test_data_migration_can_enqueue_under_fake_initial(run_data_migration, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["manage.py", "migrate", "--fake-initial"])
    with database_at(LAST_OF_0_5[1]):
        run_data_migration(ENQUEUE_AND_READ, [LAST_OF_0_5], fake_initial=True)

        assert Job.objects.using(OLD_ALIAS).count() == 1


@pytest.mark.only_on("postgres", "mysql")
def test_data_migration_can_enqueue_after_an_interrupted_upgrade(run_data_migration):
    with database_at(LAST_OF_0_5[1]):
        with connections[OLD_ALIAS].schema_editor() as editor:
            editor.create_model(JobSequence)

        run_data_migration(ENQUEUE_AND_READ, [LAST_OF_0_5])

        assert Job.objects.using(OLD_ALIAS).count() == 1


def test_a_migration_that_must_run_before_ours_still_does(run_data_migration):
    with database_at("zero"):
        run_data_migration(ENQUEUE_AND_READ, [LAST_OF_0_5], earlier=BEFORE_OURS)

        assert Job.objects.using(OLD_ALIAS).count() == 1


def test_faking_a_data_migration_neither_applies_nor_fakes_a_later_one_of_ours(run_data_migration):
    with database_at("zero"):
        run_data_migration(ENQUEUE, [LAST_OF_0_5], fake=True)

        assert connections[OLD_ALIAS].introspection.table_names() == ["django_migrations"]
        assert recorded_migrations() == [*MIGRATION_NAMES[:31], SQUASHED]
