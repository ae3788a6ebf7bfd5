"""Discovery runs several times at a worker's start, and registers each Celery task only once."""

import pytest

from django_backwave.client import discovery, registry


@pytest.mark.usefixtures("tasks")
def test_a_second_discovery_keeps_the_registered_job():
    before = registry.resolve("note")

    discovery.discover()

    assert before is not None
    assert registry.resolve("note") is before
