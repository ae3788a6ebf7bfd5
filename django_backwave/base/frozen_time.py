"""Finds out whether a test has changed the time with freezegun or time-machine. Imports neither."""

import sys
from collections.abc import Callable
from datetime import UTC, datetime


def real_clock_if_frozen() -> Callable[[], float] | None:
    """Return the unpatched ``time.time`` while one of these libraries controls the time, and else None."""
    if (time_machine := sys.modules.get("time_machine")) and time_machine.escape_hatch.is_travelling():
        return time_machine.escape_hatch.time.time  # type: ignore[no-any-return]
    if (freezegun := sys.modules.get("freezegun.api")) and freezegun.freeze_factories:
        return freezegun.real_time  # type: ignore[no-any-return]
    return None


def seconds_travelled() -> float:
    """Return how far such a library has put this host's clock ahead of the real time."""
    real_clock = real_clock_if_frozen()
    return 0.0 if real_clock is None else datetime.now(UTC).timestamp() - real_clock()


def stands_still() -> bool:
    """Whether such a library has stopped the time. By default, time-machine lets it tick."""
    if (real_clock := real_clock_if_frozen()) is None:
        return False
    before, real_before = datetime.now(UTC), real_clock()
    while abs(real_clock() - real_before) < 1e-5:  # until a ticking clock must show another microsecond
        pass
    return datetime.now(UTC) == before
