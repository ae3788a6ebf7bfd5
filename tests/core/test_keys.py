"""The decision about an enqueue with a key: a table of all that can be known of its generations."""

from __future__ import annotations

from itertools import product

import pytest

from django_backwave.core.keys import (
    Admission,
    CurrentGeneration,
    GenerationStage,
    Intent,
    OnConflict,
    Window,
    decide_admission,
)

NAMES = frozenset({"shop.send_receipt", "send-receipt"})
PENDING, STARTED, SETTLED = GenerationStage
NEW, RETURN, REPLACE, DUPLICATE, BUSY, TAKEN, OTHER_DATABASE, UNLATCHED = Admission


def make_key_intent(on_conflict="return", window="forever"):
    until = Window(window) if isinstance(window, str) else window
    return Intent("k", OnConflict(on_conflict), until, NAMES)


def current_generation(standing=PENDING, *, name="send-receipt", newest=None, age=10.0):
    return CurrentGeneration(name, standing, newest or standing, age)


@pytest.mark.parametrize(("on_conflict", "window"), list(product(OnConflict, [*Window, 5.0])))
def test_unused_key_starts_a_new_generation(on_conflict, window):
    assert decide_admission(make_key_intent(on_conflict, window), None) is NEW


@pytest.mark.parametrize(
    ("on_conflict", "pending", "started", "settled"),
    [
        ("return", RETURN, RETURN, RETURN),
        ("new_generation", BUSY, BUSY, NEW),
        ("reject", DUPLICATE, DUPLICATE, DUPLICATE),
        ("replace", REPLACE, BUSY, DUPLICATE),
    ],
)
def test_within_the_window_on_conflict_decides(on_conflict, pending, started, settled):
    told = [
        decide_admission(make_key_intent(on_conflict), current_generation(standing))
        for standing in GenerationStage
    ]

    assert told == [pending, started, settled]


@pytest.mark.parametrize("on_conflict", OnConflict)
@pytest.mark.parametrize(
    ("window", "over"),
    [
        ("forever", set()),
        ("unfinished", {SETTLED}),
        ("pending", {STARTED, SETTLED}),
        (10.0, {PENDING, STARTED, SETTLED}),  # at the very instant
        (10.1, set()),
    ],
)
def test_after_the_window_any_enqueue_begins_a_generation(on_conflict, window, over):
    for standing in GenerationStage:
        verdict = decide_admission(
            make_key_intent(on_conflict, window), current_generation(standing, age=10.0)
        )
        if standing in over:
            assert verdict is NEW
        else:
            assert verdict is decide_admission(make_key_intent(on_conflict), current_generation(standing))


def test_an_older_generation_that_is_unfinished_holds_the_key_until_it_is_settled():
    """As after a requeue, or where a window let two run at once."""
    older = current_generation(STARTED, newest=SETTLED)

    assert decide_admission(make_key_intent("return"), older) is RETURN
    assert decide_admission(make_key_intent("new_generation"), older) is BUSY
    assert decide_admission(make_key_intent("return", "unfinished"), older) is RETURN
    assert decide_admission(make_key_intent("return", "pending"), older) is NEW


@pytest.mark.parametrize("on_conflict", OnConflict)
def test_key_used_by_another_job_name_is_taken_until_its_window_ends(on_conflict):
    for standing in GenerationStage:
        strange = current_generation(standing, name="shop.charge")
        assert decide_admission(make_key_intent(on_conflict), strange) is TAKEN
        assert decide_admission(make_key_intent(on_conflict, 5.0), strange) is NEW


def test_negative_generation_age_counts_as_within_the_window():
    """Whoever waits for a key has read the clock before."""
    assert decide_admission(make_key_intent("return", 1.0), current_generation(age=-5.0)) is RETURN
