"""How a wait for a job spends its time: quick looks first, slower ones later, and when to listen instead.

A wait that listens still polls every few seconds, because a notification may be lost.
"""

import math

#: Seconds until the second look and, as they double, between two looks at most.
FIRST, LONGEST = 0.005, 1.0

#: Seconds of looking after which it is worth a connection to listen.
LISTEN_AFTER = 0.1

#: Seconds between two polls of a wait that listens.
LISTENING = 5.0

#: Seconds until the second try to listen and, as they double, between two tries at most.
RETRY_FIRST, RETRY_LONGEST = 1.0, 30.0


class Pacing:
    """One wait. All instants are seconds on the waiting process's own clock."""

    def __init__(self, began: float, timeout: float | None, *, may_listen: bool) -> None:
        """Begin; ``timeout``: seconds, None forever. ``may_listen``: whether there is something to hear."""
        self._end = math.inf if timeout is None else began + timeout
        self._listen_at = began + LISTEN_AFTER if may_listen else math.inf
        self._retry, self._pause = RETRY_FIRST, FIRST

    def is_over(self, now: float) -> bool:
        """Whether the time is up."""
        return now >= self._end

    def tries_to_listen(self, now: float) -> bool:
        """Whether to try to listen now; asking counts as a try."""
        if now < self._listen_at:
            return False
        self._listen_at, self._retry = now + self._retry, min(2 * self._retry, RETRY_LONGEST)
        return True

    def pause(self, now: float, *, listening: bool, chance: float) -> float:
        """Return for how many seconds to pause until the next look.

        ``chance``, in [0, 1), shortens the pause by up to half, so that waits don't poll in step.
        """
        longest = LISTENING if listening else self._pause
        if not listening:
            self._pause = min(2 * self._pause, LONGEST)
        return max(0.0, min(longest * (1 - chance / 2), self._end - now))
