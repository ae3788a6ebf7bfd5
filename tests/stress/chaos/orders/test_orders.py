"""Orders under chaos, and the proof that each oracle can fail."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace

import pytest

from tests.stress.chaos.orders.oracles import Answer, OrderHistory, broken_rules, order_outcome
from tests.support.database_repeats import TESTS


def chaos(*options: str) -> tuple[int, str]:
    command = [sys.executable, "-m", "tests.stress.chaos.orders", *options]
    ended = subprocess.run(command, cwd=TESTS.parent, capture_output=True, text=True)
    return ended.returncode, ended.stdout + ended.stderr


@pytest.mark.slow
@pytest.mark.only_on("postgres")
@pytest.mark.parametrize(
    "options",
    [
        "--orders 36 --seed 1",
        "--orders 200 --seed 2 --database-faults",
    ],
)
def test_each_order_is_shipped_or_refunded_whatever_is_killed_and_when(options: str) -> None:
    code, said = chaos(*options.split())

    assert code == 0, said


@pytest.mark.slow
@pytest.mark.only_on("postgres")
def test_chaos_run_detects_deliberately_injected_bugs() -> None:
    unseen = {"was charged twice", "was shipped twice", NEITHER, NOT_TAKEN}

    # The last rule breaks only if an answer falls between a wait's end and the job's next attempt.
    for seed in "123":
        _, said = chaos("--orders", "60", "--sabotage", "--seed", seed)
        unseen = {rule for rule in unseen if f"WRONG: {rule}" not in said}
        if not unseen:
            break

    assert not unseen, said


NEITHER, NOT_TAKEN = (
    "is not either shipped and booked, or refunded",
    "has not taken an answer that was accepted",
)
YES, NO = Answer("approved", True, True), Answer("withdrawn", True, True)
REFUNDED = OrderHistory(order=1, process="shop", amount=5, moved=[5, -5], ledger=[1, -1])
SHIPPED = replace(REFUNDED, moved=[5], ledger=[1], parcels=1, taken="approved", answers=[YES])
RECALLED = replace(SHIPPED, moved=[5, -5], ledger=[1, -1], ship_failed=True, is_recalled=True)


@pytest.mark.parametrize(
    ("right", "change", "rule"),
    [
        (SHIPPED, {"state": "dead_lettered"}, "has not succeeded"),
        (SHIPPED, {"moved": [5, 5]}, "was charged twice"),
        (REFUNDED, {"moved": [5, -5, -5]}, "was refunded twice"),
        (RECALLED, {"parcels": 2}, "was shipped twice"),
        (SHIPPED, {"moved": [5, -5]}, NEITHER),
        (SHIPPED, {"ledger": []}, NEITHER),
        (SHIPPED, {"ledger": [1, 1]}, NEITHER),
        (SHIPPED, {"is_declined": True}, NEITHER),
        (REFUNDED, {"moved": [5]}, NEITHER),
        (REFUNDED, {"moved": [5, -4]}, NEITHER),
        (REFUNDED, {"ledger": [1]}, NEITHER),
        (RECALLED, {"is_recalled": False}, NEITHER),
        (SHIPPED, {"taken": "withdrawn"}, "was shipped without an approval"),
        (RECALLED, {"ship_failed": False}, "was approved in vain"),
        (REFUNDED, {"answers": [YES]}, NOT_TAKEN),
        (SHIPPED, {"answers": [YES, NO._replace(wait_was_open=False)]}, "has accepted two answers"),
        (SHIPPED, {"answers": [YES._replace(told=False)]}, "has taken an answer that was refused"),
    ],
)
def test_checker_accepts_valid_order_histories_and_rejects_invalid_ones(
    right: OrderHistory, change: dict, rule: str
) -> None:
    assert order_outcome(right)
    assert not list(broken_rules(right))
    assert rule in broken_rules(replace(right, **change))
