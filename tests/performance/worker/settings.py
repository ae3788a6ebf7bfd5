"""Settings of the worker that counts its calls."""

from tests.settings import *  # noqa: F403

BACKWAVE = {"MODULES": ["tests.performance.worker.call_counting_handlers"]}
