"""What a migration may do to a table that is in use, and that it comes with a new version."""

from __future__ import annotations

import re
from importlib import import_module
from itertools import pairwise
from pathlib import Path

import pytest
from django.db import migrations, models

import django_backwave
from tests.store.migrate.releases import RELEASES
from tests.store.migrate.support import MIGRATION_NAMES

CHANGELOG = (Path(__file__).parents[3] / "CHANGELOG.md").read_text()


def test_each_release_of_the_changelog_is_listed_here():
    assert set(re.findall(r"^## \[(\d[\d.]*)\]", CHANGELOG, re.MULTILINE)) == RELEASES.keys()


def test_a_new_migration_comes_with_a_new_version():
    """`pip install --upgrade` leaves the old code in place if both have one version."""
    version = django_backwave.__version__

    assert RELEASES.get(version, MIGRATION_NAMES[-1]) == MIGRATION_NAMES[-1], (
        f"{version} is released: raise the version"
    )


def test_each_migration_depends_on_the_numbered_one_before_it():
    """Going back to a release would skip a migration that depends on the squashed one."""
    for before, name in pairwise(MIGRATION_NAMES):
        dependencies = import_module(f"django_backwave.migrations.{name}").Migration.dependencies
        assert dependencies == [("django_backwave", before)]


def is_safe_during_deploy(operation, new_models):
    """Say whether old workers can ignore an operation, and it needs no lock while it reads a table."""
    if isinstance(operation, migrations.CreateModel | migrations.AlterModelOptions | migrations.AddIndex):
        return True
    if getattr(operation, "model_name_lower", None) in new_models:
        return True
    field = operation.field if isinstance(operation, migrations.AddField) else None
    checked = models.PositiveIntegerField | models.PositiveSmallIntegerField | models.PositiveBigIntegerField
    return bool(
        field and field.null and not (field.unique or field.is_relation or isinstance(field, checked))
    )


@pytest.mark.parametrize("name", MIGRATION_NAMES[MIGRATION_NAMES.index(RELEASES["0.1.0"]) + 1 :])
def test_a_migration_adds_only_tables_indexes_and_plain_nullable_columns(name):
    operations = import_module(f"django_backwave.migrations.{name}").Migration.operations
    new_models = {one.name_lower for one in operations if isinstance(one, migrations.CreateModel)}

    assert [one.describe() for one in operations if not is_safe_during_deploy(one, new_models)] == []


@pytest.mark.parametrize(
    "operation",
    [
        migrations.AddField("job", "weight", models.IntegerField(default=0)),
        migrations.AddField("job", "weight", models.PositiveIntegerField(null=True)),
        migrations.AddField("job", "weight", models.IntegerField(null=True, unique=True)),
        migrations.AddConstraint("job", models.UniqueConstraint(fields=["key"], name="one")),
        migrations.RemoveField("job", "key"),
        migrations.RunSQL("SELECT 1"),
    ],
)
def test_is_harmless_rejects_unsafe_migration_operations(operation):
    assert not is_safe_during_deploy(operation, {"latch"})
