"""Each test gets a copy of the project, in a folder with spaces and accents."""

import pytest
from django.conf import settings

from tests.integration.operating_systems.support import Project
from tests.support.databases import chosen_database


@pytest.fixture(scope="session")
def django_db_modify_db_settings(django_db_modify_db_settings, tmp_path_factory):
    """Give SQLite's file such a folder too."""
    if chosen_database() == "sqlite":
        folder = tmp_path_factory.mktemp("données à part")
        settings.DATABASES["default"]["TEST"]["NAME"] = str(folder / "db.sqlite3")


@pytest.fixture
def project(transactional_db, tmp_path):
    """The copy. What its commands have written is shown if the test fails."""
    project = Project(tmp_path / "café du coin")
    yield project
    for command in project.commands:
        command.console.close()
        print(command)  # noqa: T201
