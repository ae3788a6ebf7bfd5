"""Settings of the workers that serve tenants in a shared schema."""

import os

from tests.worker.settings import *  # noqa: F403

BACKWAVE = {
    "TENANTS": os.environ.get("BACKWAVE_TEST_TENANTS", "tests.integration.tenants.classes.InContextVariable"),
    "MODULES": ["tests.integration.tenants.jobs", *os.environ.get("BACKWAVE_TEST_MODULES", "").split()],
}
