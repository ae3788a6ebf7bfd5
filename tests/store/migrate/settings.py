"""Settings of a project that has installed the next release."""

from tests.settings import *  # noqa: F403

MIGRATION_MODULES = {"django_backwave": "tests.store.migrate.next_release"}
