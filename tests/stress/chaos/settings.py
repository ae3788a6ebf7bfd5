"""Settings of all processes of a run: the test project's, with the handlers and the ledger.

BACKWAVE_CHAOS_FOLDER   where the handlers' journal lies
BACKWAVE_CHAOS_DIRECT   for the worker behind the pooler, the server's own URL
"""

import os

from tests.settings import *  # noqa: F403
from tests.settings import DATABASES, INSTALLED_APPS
from tests.support.databases import parse_url

INSTALLED_APPS = [*INSTALLED_APPS, "tests.stress.chaos"]
BACKWAVE = {"MODULES": ["tests.stress.chaos.handlers"]}

if direct := os.environ.get("BACKWAVE_CHAOS_DIRECT"):
    # A worker that only polls would leave nearly all jobs to those that are woken.
    DATABASES["direct"] = parse_url(direct)
    BACKWAVE["NOTIFY"] = "direct"

if DATABASES["default"]["ENGINE"].endswith("sqlite3"):
    # With so many processes and only one write lock; the worker's own threads have bounds of their own.
    DATABASES["default"]["OPTIONS"]["timeout"] = 30
