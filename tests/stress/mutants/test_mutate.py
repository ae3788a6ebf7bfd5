"""The mutants fit the code as it is: what moves their text is told at once, and not by `make mutate`."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from tests.stress.mutants.mutate import KILLED, KILLERS, MUTANTS, ROOT, judge


def test_each_mutants_original_text_occurs_once_in_its_module() -> None:
    stands = {
        mutant.name: (ROOT / "django_backwave" / mutant.file).read_text().count(mutant.old)
        for mutant in MUTANTS
    }

    assert {name: count for name, count in stands.items() if count != 1} == {}


def test_each_mutant_has_a_unique_name_and_a_recorded_killing_test():
    names = [mutant.name for mutant in MUTANTS if not mutant.hangs]

    assert list(json.loads(KILLERS.read_text())) == names, "run: python -m tests.stress.mutants.mutate NAME"


def test_mutant_is_killed_by_a_failed_test():
    printed = "F\nFAILED tests/store/test_fence.py::TestIt::test_it[a b] - assert 1 == 0\n"

    assert judge(MUTANTS[0], 1, printed) == (KILLED, "tests/store/test_fence.py::TestIt::test_it")


@pytest.mark.parametrize(
    ("code", "printed"),
    [
        (0, "3 passed"),
        (None, ""),
        (1, ""),
        (-9, ""),
        (1, "ERROR tests/store/test_fence.py::test_it - no"),
        (4, ""),
    ],
    ids=["green", "time-out", "ended by faulthandler", "signal", "broken fixture", "no such test"],
)
def test_mutant_is_not_killed_by_a_pass_timeout_crash_or_error(code, printed):
    assert judge(MUTANTS[0], code, printed).verdict != KILLED


def test_a_time_out_kills_a_mutant_that_is_marked_to_hang():
    assert judge(replace(MUTANTS[0], hangs=True), None, "").verdict == KILLED
