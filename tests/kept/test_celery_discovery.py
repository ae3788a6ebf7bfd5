"""Discovery runs several times at a worker's start, and registers each Celery task only once."""

import pytest

pytest.importorskip("celery")

from django_backwave.client import discovery, registry
from tests.contrib.celery.conftest import folder, tasks  # noqa: F401


@pytest.mark.usefixtures("tasks")
def test_a_second_discovery_keeps_the_registered_job() -> None:
    before = registry.resolve("note")

    discovery.discover()

    assert before is not None
    assert registry.resolve("note") is before
