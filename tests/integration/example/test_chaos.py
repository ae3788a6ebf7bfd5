"""The shop's orders under chaos (G7): exact with an atomic job, and not without.

`make chaos` runs 500 orders; here are fewer, so that it takes seconds.
"""

from __future__ import annotations

import re

import pytest

from tests.integration.example.commands import run_python

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite", "postgres")]

ORDERS, HITS = 40, 2


def test_ledger_is_exact_with_atomic_jobs_and_has_duplicates_without() -> None:
    done = run_python("example_project/manage.py", "chaos", "--orders", str(ORDERS), "--hits", str(HITS))

    assert done.returncode == 0, done.stdout + done.stderr
    [atomic], [careless] = (re.findall(rf"^ +{word} .*", done.stdout, re.MULTILINE) for word in ("yes", "no"))
    orders, kills, hits, _freezes, _abandoned, entries, twice, off = map(int, atomic.split()[1:9])
    assert orders == entries >= ORDERS
    assert kills >= hits >= HITS
    assert (twice, off) == (0, 0)
    orders, _kills, hits, _freezes, _abandoned, entries, twice, off = map(int, careless.split()[1:9])
    assert hits >= HITS
    assert twice > 0
    assert off > 0
    assert entries > orders


CHECK = """
import django; django.setup()
from harness.chaos import ChaosResult
from harness.console import DemoFailed

good = dict(orders=9, kills=5, hits=5, entries=9)
for atomic, changes in (
    (True, {}),
    (True, {"duplicated": 1}),
    (True, {"entries": 10}),
    (True, {"stock_error": 1}),
    (True, {"missing": 1}),
    (True, {"unfinished": 1}),
    (True, {"hits": 4}),
    (False, {}),
    (False, {"duplicated": 1}),
):
    try:
        ChaosResult("run", **good | changes).check(atomic=atomic, hits=5)
        print("shown")
    except DemoFailed as error:
        print("refused:", error)
"""


def test_chaos_command_rejects_wrong_or_inconclusive_results() -> None:
    done = run_python("-c", CHECK)

    assert done.returncode == 0, done.stderr
    verdicts = [line.partition(":")[0] for line in done.stdout.splitlines()]
    assert verdicts == ["shown", *["refused"] * 7, "shown"]
