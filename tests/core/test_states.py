"""The states of a job: the numbers that rows keep, and the one table of legal moves."""

import pytest

from django_backwave.core.states import (
    FAILURES,
    GIVEN_UP,
    REQUEUEABLE,
    TERMINAL,
    TRANSITIONS,
    AttemptOutcome,
    JobState,
)

WAITING, READY, RUNNING, SUCCEEDED, CANCELLED, DEAD_LETTERED, QUARANTINED = JobState


def test_job_state_values_never_change():
    assert {state.name: state.value for state in JobState} == {
        "WAITING": 0,
        "READY": 1,
        "RUNNING": 2,
        "SUCCEEDED": 3,
        "CANCELLED": 4,
        "DEAD_LETTERED": 5,
        "QUARANTINED": 6,
    }


def test_the_stored_outcomes_never_change():
    assert {outcome.value for outcome in AttemptOutcome} == {
        "succeeded",
        "failed",
        "cancelled",
        "released",
        "snoozed",
        "timed_out",
        "unroutable",
        "abandoned",
    }


@pytest.mark.parametrize(
    ("state", "next_states"),
    [
        (WAITING, {READY, RUNNING, CANCELLED}),
        (READY, {WAITING, RUNNING, CANCELLED}),
        (RUNNING, {WAITING, READY, SUCCEEDED, CANCELLED, DEAD_LETTERED, QUARANTINED}),
        (SUCCEEDED, set()),
        (CANCELLED, {READY, WAITING}),
        (DEAD_LETTERED, {READY, WAITING, CANCELLED}),
        (QUARANTINED, {READY, WAITING, CANCELLED}),
    ],
)
def test_each_state_has_exactly_the_expected_transitions(state, next_states):
    assert TRANSITIONS[state] == next_states


def test_terminal_states_are_left_by_a_requeue_or_a_discard_only():
    assert {state for state in JobState if state.is_terminal} == TERMINAL
    assert {state for state in TERMINAL if TRANSITIONS[state] >= {READY, WAITING}} == REQUEUEABLE
    assert {state for state in TERMINAL if CANCELLED in TRANSITIONS[state]} == GIVEN_UP
    assert {SUCCEEDED} == TERMINAL - REQUEUEABLE


def test_every_state_is_reachable_from_waiting_or_ready():
    reached = {WAITING, READY}
    while (further := reached.union(*(TRANSITIONS[state] for state in reached))) != reached:
        reached = further

    assert reached == set(JobState)


def test_only_failed_timed_out_and_abandoned_attempts_count_as_failures():
    """G6, G11: a hand-back or a snooze costs nothing."""
    assert {outcome.value for outcome in FAILURES} == {"failed", "timed_out", "abandoned"}


def test_state_labels_are_lowercase_and_hyphenated():
    assert DEAD_LETTERED.label == "dead-lettered"
    assert READY.label == "ready"
