"""The command line: make a run on PostgreSQL, print its figures, and end with 1 if it was wrong."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from pathlib import Path

from tests.stress.chaos.run_database import provide_database


def main() -> int:
    """Read the options, and make the run."""
    parser = argparse.ArgumentParser(prog="python -m tests.stress.chaos.orders", description=__doc__)
    parser.add_argument("--orders", type=int, default=300, help="how many are placed; default: 300")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--database-faults", action="store_true", help="harm the server and connections too")
    parser.add_argument("--sabotage", action="store_true", help="break what the oracles guard")
    options = parser.parse_args()
    os.environ |= {
        "BACKWAVE_CHAOS_SEED": str(options.seed),
        "BACKWAVE_CHAOS_SABOTAGE": "1" * options.sabotage,
    }
    folder = Path(tempfile.mkdtemp(prefix="backwave-orders-"))
    print(f"seed {options.seed}; journals and logs stay in {folder} if something is wrong", flush=True)
    with provide_database("postgres", folder, seats=2, settings="tests.stress.chaos.orders.settings") as made:
        from tests.stress.chaos.orders.run import run  # it imports models, which need the stage's settings

        outcome = run(made, orders=options.orders, seed=options.seed, database_faults=options.database_faults)
    print(outcome.figures, *(f"WRONG: {each.strip()}" for each in outcome.complaints), sep="\n")
    if options.sabotage or not outcome.complaints:
        shutil.rmtree(folder)
    return int(bool(outcome.complaints))


if __name__ == "__main__":
    sys.exit(main())
