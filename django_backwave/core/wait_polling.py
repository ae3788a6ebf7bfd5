"""Schedules the polls of a caller that waits for a job, and decides when to listen for notifications.

Polls are frequent at first, and then slow down. A caller that listens still polls every few seconds, because
a notification may be lost.
"""

import math

#: The first interval between polls. It doubles up to the maximum.
FIRST_POLL_SECONDS = 0.005
MAX_POLL_SECONDS = 1.0

#: After polling for this long, the caller opens a connection to listen for notifications.
LISTEN_AFTER_SECONDS = 0.1

#: The interval between polls while the caller listens.
LISTENING_POLL_SECONDS = 5.0

#: The first interval between tries to start listening. It doubles up to the maximum.
FIRST_RETRY_SECONDS = 1.0
MAX_RETRY_SECONDS = 30.0


class PollSchedule:
    """Times the polls of one caller that waits for a job. Times are seconds on that process's own clock."""

    def __init__(self, began: float, timeout: float | None, *, may_listen: bool) -> None:
        """Start the schedule at ``began``.

        ``timeout``: in seconds, or None for no limit. ``may_listen``: database notifications are available.
        """
        self._end = math.inf if timeout is None else began + timeout
        self._listen_at = began + LISTEN_AFTER_SECONDS if may_listen else math.inf
        self._retry, self._pause = FIRST_RETRY_SECONDS, FIRST_POLL_SECONDS

    def is_over(self, now: float) -> bool:
        """Whether the time is up."""
        return now >= self._end

    def should_try_listening(self, now: float) -> bool:
        """Whether to try to start listening now. A True result counts as a try, and schedules the next."""
        if now < self._listen_at:
            return False
        self._listen_at, self._retry = now + self._retry, min(2 * self._retry, MAX_RETRY_SECONDS)
        return True

    def next_pause_seconds(self, now: float, *, listening: bool, chance: float) -> float:
        """Return how many seconds to pause until the next poll.

        ``chance``, a random number in [0, 1), shortens the pause by up to half, to spread out callers' polls.
        """
        longest = LISTENING_POLL_SECONDS if listening else self._pause
        if not listening:
            self._pause = min(2 * self._pause, MAX_POLL_SECONDS)
        return max(0.0, min(longest * (1 - chance / 2), self._end - now))
