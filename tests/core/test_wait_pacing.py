"""How a wait spends its time, on a clock of numbers."""

from __future__ import annotations

import pytest

from django_backwave.core.wait_polling import (
    FIRST_POLL_SECONDS,
    FIRST_RETRY_SECONDS,
    LISTEN_AFTER_SECONDS,
    LISTENING_POLL_SECONDS,
    MAX_POLL_SECONDS,
    MAX_RETRY_SECONDS,
    PollSchedule,
)


def next_pause_durations(
    patience: PollSchedule, count: int, *, listening: bool = False, chance: float = 0.0
) -> list[float]:
    return [patience.next_pause_seconds(0.0, listening=listening, chance=chance) for _ in range(count)]


def test_poll_interval_doubles_up_to_the_maximum() -> None:
    patience = PollSchedule(0.0, None, may_listen=False)

    assert next_pause_durations(patience, 10) == [
        FIRST_POLL_SECONDS,
        *(FIRST_POLL_SECONDS * 2**n for n in range(1, 8)),
        MAX_POLL_SECONDS,
        MAX_POLL_SECONDS,
    ]


def test_jitter_shortens_the_poll_interval_by_up_to_half() -> None:
    patience = PollSchedule(0.0, None, may_listen=False)

    assert next_pause_durations(patience, 2, chance=0.5) == [
        FIRST_POLL_SECONDS * 0.75,
        FIRST_POLL_SECONDS * 1.5,
    ]


def test_listening_slows_polling_and_backoff_resumes_afterwards() -> None:
    """A connection that is lost brings back the polls, as they were."""
    patience = PollSchedule(0.0, None, may_listen=True)
    next_pause_durations(patience, 3)

    assert next_pause_durations(patience, 2, listening=True) == [
        LISTENING_POLL_SECONDS,
        LISTENING_POLL_SECONDS,
    ]
    assert next_pause_durations(patience, 1) == [FIRST_POLL_SECONDS * 8]


@pytest.mark.parametrize("listening", [False, True])
def test_poll_interval_never_exceeds_the_remaining_timeout(listening: bool) -> None:
    patience = PollSchedule(10.0, 5.0, may_listen=True)

    assert patience.next_pause_seconds(14.999, listening=listening, chance=0.0) == pytest.approx(0.001)
    assert patience.next_pause_seconds(16.0, listening=listening, chance=0.0) == 0
    assert not patience.is_over(14.999)
    assert patience.is_over(15.0)


def test_wait_without_a_timeout_never_expires() -> None:
    assert not PollSchedule(0.0, None, may_listen=False).is_over(1e12)


def test_zero_timeout_expires_immediately() -> None:
    assert PollSchedule(7.0, 0.0, may_listen=False).is_over(7.0)


def test_listening_starts_after_a_delay_and_retries_with_backoff() -> None:
    patience = PollSchedule(10.0, None, may_listen=True)
    assert not patience.should_try_listening(10.0 + LISTEN_AFTER_SECONDS / 2)

    now, waited = 10.0 + LISTEN_AFTER_SECONDS, []
    for _ in range(7):
        assert patience.should_try_listening(now)
        assert not patience.should_try_listening(now)
        wait = next(n for n in range(1, 100) if is_listen_retry_due(patience, now + n))
        waited.append(wait)
        now += wait

    assert waited[0] == FIRST_RETRY_SECONDS
    assert waited == [1, 2, 4, 8, 16, 30, MAX_RETRY_SECONDS]


def is_listen_retry_due(patience: PollSchedule, now: float) -> bool:
    """Ask without it counting as a try."""
    return now >= patience._listen_at


def test_listening_is_never_tried_when_may_listen_is_false() -> None:
    assert not PollSchedule(0.0, None, may_listen=False).should_try_listening(1e12)
