"""``manage.py chaos``: compare an atomic and a plain job while workers are killed and frozen."""

from __future__ import annotations

from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import connection
from shop.jobs import take_once

from harness.chaos import REQUIRED_HITS, WORKER_COUNT, ChaosResult, ChaosRun
from harness.console import DemoFailed
from harness.jobs import take_twice
from harness.os_compat import HAS_SIGNALS
from harness.processes import isolated_environment

COLUMNS = {
    "atomic": 8,
    "orders": 8,
    "kills": 7,
    "in the middle": 15,
    "freezes": 9,
    "abandoned": 11,
    "entries": 9,
    "twice": 7,
    "stock off by": 14,
    "time": 7,
}


class Command(BaseCommand):
    help = "Kill and freeze workers at random moments, and compare the ledger with the orders."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--orders", type=int, default=500, help="How many orders each run places.")
        parser.add_argument(
            "--hits", type=int, default=REQUIRED_HITS, help="How many kills must hit a handler."
        )
        parser.add_argument("--seed", type=int, default=1, help="The seed of the random generator.")
        parser.add_argument(
            "--serializable",
            action="store_true",
            help="Run only the atomic job, at SERIALIZABLE. Needs PostgreSQL.",
        )

    def handle(self, *, orders: int, hits: int, seed: int, serializable: bool, **_: Any) -> None:
        if not HAS_SIGNALS:
            raise CommandError("The chaos run freezes workers, so it needs Linux or macOS. Try the demo.")
        if serializable and connection.vendor != "postgresql":
            raise CommandError(
                "--serializable needs PostgreSQL. Set DATABASE_URL to postgres://user@host/name."
            )
        print(f"{WORKER_COUNT} workers on {connection.display_name}, seed {seed}.\n")
        print("".join(f"{name:>{width}}" for name, width in COLUMNS.items()), flush=True)
        try:
            with isolated_environment() as folder:
                if serializable:
                    make_workers_serializable()
                for task in (take_once,) if serializable else (take_once, take_twice):
                    result = ChaosRun(task, folder, orders=orders, hits=hits, seed=seed).run()
                    print_result(result, atomic=task.atomic)
                    result.check(atomic=task.atomic, hits=hits)
        except DemoFailed as error:
            raise CommandError(f"The chaos run failed: {error}") from error
        others = "" if serializable else "; the other's has duplicates"
        print(f"\nThe atomic job's ledger equals the orders exactly{others}.")


def make_workers_serializable() -> None:
    """Change the default level of the run's own database, for the sessions that begin from now on."""
    name = connection.ops.quote_name(connection.settings_dict["NAME"])
    with connection.cursor() as cursor:
        cursor.execute(f"ALTER DATABASE {name} SET default_transaction_isolation = serializable")


def print_result(result: ChaosResult, *, atomic: bool) -> None:
    values = (
        "yes" if atomic else "no",
        result.orders,
        result.kills,
        result.hits,
        result.freezes,
        result.abandoned,
        result.entries,
        result.duplicated,
        result.stock_error,
        f"{result.seconds:.0f} s",
    )
    print(
        "".join(f"{value:>{width}}" for value, width in zip(values, COLUMNS.values(), strict=True)),
        flush=True,
    )
