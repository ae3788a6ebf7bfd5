"""Settings of all processes of a run: the test project's, with the shop.

BACKWAVE_CHAOS_FOLDER     where the journals lie
BACKWAVE_CHAOS_SEED       what the troubles of gateway and carrier are drawn from
BACKWAVE_CHAOS_SABOTAGE   if not empty, what the oracles guard is broken on purpose
"""

import os
import sys
from pathlib import Path

from tests.settings import *  # noqa: F403
from tests.settings import INSTALLED_APPS

sys.path.append(str(Path(__file__).resolve().parents[4] / "example_project"))

INSTALLED_APPS = [*INSTALLED_APPS, "shop"]
ROOT_URLCONF = "config.urls"
STATIC_URL = "/static/"
BACKWAVE = {"MODULES": ["tests.stress.chaos.orders.jobs"]}

FOLDER = Path(os.environ["BACKWAVE_CHAOS_FOLDER"])
GATEWAY_FILE, CARRIER_FILE = FOLDER / "gateway.jsonl", FOLDER / "carrier.jsonl"
TROUBLES_FILE, PEACE_FILE = FOLDER / "troubles.jsonl", FOLDER / "peace"
SEED = os.environ["BACKWAVE_CHAOS_SEED"]
SABOTAGE = bool(os.environ["BACKWAVE_CHAOS_SABOTAGE"])
