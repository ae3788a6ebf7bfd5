"""Four shards for each module."""

from contextlib import ExitStack

import pytest

from tests.integration.shards.support import ALIASES, Shards


@pytest.fixture(scope="module")
def module_shards(django_db_setup, django_db_blocker, tmp_path_factory):
    with ExitStack() as stack:
        with django_db_blocker.unblock():
            shards = Shards(stack, tmp_path_factory.mktemp("shards"))
        yield shards
        with django_db_blocker.unblock():
            stack.close()


@pytest.fixture
def shards(module_shards, settings):
    settings.BACKWAVE = {"SHARDS": ALIASES}
    settings.DATABASE_ROUTERS = ["tests.integration.shards.jobs.Router"]
    return module_shards
