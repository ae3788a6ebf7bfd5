"""Runs the example's commands on the database of this test run."""

from __future__ import annotations

import os
import subprocess
import sys

from tests.integration.example.shop_process import ROOT, SHOP
from tests.support.databases import SERVER_URLS, chosen_database


def shop_environment() -> dict[str, str]:
    """Return what a process of the shop needs to work on the database of this run."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith("BACKWAVE_TEST")}
    kept |= {"PYTHONPATH": f"{ROOT}:{SHOP}", "DJANGO_SETTINGS_MODULE": "config.settings"}
    if chosen_database() == "sqlite":
        kept.pop("DATABASE_URL", None)
    else:
        kept["DATABASE_URL"] = os.environ[SERVER_URLS[chosen_database()]]
    return kept


def run_python(*command: str) -> subprocess.CompletedProcess[str]:
    """Run Python from the repository's root, as `make demo` does."""
    return subprocess.run(
        [sys.executable, *command],
        cwd=ROOT,
        env=shop_environment(),
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
