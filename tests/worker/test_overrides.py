"""`worker(overrides=...)` reaches the worker's process, or other tests would pass without their fault."""

import pytest

from tests.worker.support import run_worker

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


def test_a_worker_fails_to_start_if_an_overridden_constant_does_not_exist():
    overrides = {"django_backwave.worker.watchdog.MISSPELT": 1}  # no such name

    process = run_worker("--drain", overrides=overrides)

    assert process.code != 0
    assert "does not have the attribute 'MISSPELT'" in str(process)
