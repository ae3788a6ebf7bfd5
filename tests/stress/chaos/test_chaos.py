"""A minute of chaos, as everybody can repeat it: `python -m tests.stress.chaos --seed N`."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.databases import chosen_database
from tests.support.optional_programs import require_program

ROOT = Path(__file__).resolve().parents[3]

#: Seconds between faults in all, and the seed; by hand, one takes another. With these, each kind comes.
SECONDS = os.environ.get("BACKWAVE_CHAOS_SECONDS", "35")
SEED = os.environ.get("BACKWAVE_CHAOS_SEED", "6")


@pytest.mark.slow
@pytest.mark.only_on("sqlite", "postgres")
def test_nothing_is_lost_or_done_twice_whatever_is_killed_and_when() -> None:
    """G1 to G8: in a process of its own, with its own database, that it may break."""
    if chosen_database() == "postgres":
        require_program("pgbouncer")
        require_program("pgrep", package="procps")
    command = [
        sys.executable,
        "-m",
        "tests.stress.chaos",
        "--database",
        chosen_database(),
        "--seconds",
        SECONDS,
        "--seed",
        SEED,
    ]

    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)

    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "longest recovery" in ended.stdout
    if chosen_database() == "postgres":
        for occasion in ("requests were", "replies were", "worker was", "server was", "pooler was"):
            assert re.search(f"work went on .* {occasion}", ended.stdout)
