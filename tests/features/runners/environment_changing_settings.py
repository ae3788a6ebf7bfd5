"""Settings that change the environment, as those do that hide a secret or extend PATH."""

import os

SECRET = os.environ.pop("BACKWAVE_TEST_SECRET", None)
os.environ["BACKWAVE_TEST_PATH"] += ":more"

from tests.worker.settings import *  # noqa: E402, F403
