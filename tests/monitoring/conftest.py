"""Each test starts without what a process keeps between requests."""

import pytest

from django_backwave.views import monitoring
from tests.admin.conftest import superuser  # noqa: F401
from tests.monitoring.support import TOKEN, clear_caches


@pytest.fixture(autouse=True)
def fresh_caches(settings):
    settings.BACKWAVE = {"METRICS_TOKEN": TOKEN}
    monitoring._get_collector.cache_clear()
    clear_caches()
