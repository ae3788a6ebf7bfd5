"""The order in which one worker serves the lanes of one limit, and where it starts reading in each."""

import heapq
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import islice

from django_backwave.core.driver.watermarks import MAX_WATERMARK_SECONDS, WATERMARK_LIFETIME_FACTOR
from django_backwave.core.protocol import QueuePosition
from django_backwave.core.work import Claimed

#: The most lanes that one claim reads.
MAX_LANES_PER_CLAIM = 1000

#: A worker with many blocked lanes rereads about this many of them per second, even before their limits are
#: due to allow a start. An operator may have raised or reopened a limit meanwhile.
REREADS_PER_SECOND = 100

#: If starting a lane's job takes this long, the worker remembers that job's position in the lane. Later
#: starts continue from there, instead of reading the same dead index entries again.
SLOW_START_SECONDS = 0.02


class LaneRotation:
    """A round-robin of lanes: the lane that has waited longest comes first.

    A *round* is the series of claims that it takes to fill the free slots. A lane that can't start a job
    *rests*: claims leave it out until the round ends, or longer. The other lanes are *awake*.
    """

    def __init__(
        self, random: Callable[[], float], monotonic: Callable[[], float], *, long_rests: bool
    ) -> None:
        """Start empty. With ``long_rests``, a blocked lane may be skipped for longer than one round."""
        self._random, self._monotonic, self._long_rests = random, monotonic, long_rests
        self._active = OrderedDict[str, None]()
        self._skipped = set[str]()
        self._skipped_this_round = list[str]()
        self._skipped_until = list[tuple[float, str]]()  # a heap of (time until which to skip the lane, lane)
        self._opens_at = math.inf  # the earliest time at which a lane skipped in this round may start a job
        self.in_round = False

    def __len__(self) -> int:
        return len(self._active) + len(self._skipped)

    @property
    def active_count(self) -> int:
        """The number of lanes that claims currently read, which excludes those skipped as blocked."""
        return len(self._active)

    @property
    def opens_in(self) -> float:
        """Seconds until the first lane that is skipped as blocked should be read again."""
        at = min([self._opens_at, *(end for end, _ in self._skipped_until[:1])])
        return max(0.0, at - self._monotonic())

    def add(self, found: Iterable[str]) -> None:
        """Add the lanes that are new, in random order, so that workers rarely compete for the same one."""
        new = sorted({lane for lane in found if lane not in self._active and lane not in self._skipped})
        self._active.update(dict.fromkeys(sorted(new, key=lambda _: self._random())))

    def next_lanes(self, slots: int) -> list[str]:
        """Return the lanes that the next claim reads.

        The first claim for the free ``slots`` reads two lanes per slot. If slots stay free, the following
        claims read up to ``MAX_LANES_PER_CLAIM``.
        """
        if self.in_round:
            return list(islice(self._active, MAX_LANES_PER_CLAIM))
        self._restore_skipped_lanes()
        return list(islice(self._active, min(MAX_LANES_PER_CLAIM, 2 * slots)))

    def _restore_skipped_lanes(self) -> None:
        woken, now = self._skipped_this_round, self._monotonic()
        while self._skipped_until and self._skipped_until[0][0] <= now:
            woken.append(heapq.heappop(self._skipped_until)[1])
        self._skipped.difference_update(woken)
        self._active.update(dict.fromkeys(woken))
        self._skipped_this_round, self._opens_at = [], math.inf

    def mark_served(self, lane: str) -> None:
        """Move a lane to the end of the rotation."""
        self._active.move_to_end(lane)

    def skip_lane(self, lane: str, opens_in: float = 0.0) -> None:
        """Skip a blocked lane in the remaining claims for the currently free slots.

        If there are very many lanes, the lane is skipped for longer, up to ``opens_in`` seconds.
        """
        if lane not in self._active:
            return
        del self._active[lane]
        self._skipped.add(lane)
        now = self._monotonic()
        if opens_in and self._long_rests and len(self) > REREADS_PER_SECOND:
            heapq.heappush(self._skipped_until, (now + min(opens_in, len(self) / REREADS_PER_SECOND), lane))
        else:
            self._skipped_this_round.append(lane)
            self._opens_at = min(self._opens_at, now + (opens_in or math.inf))

    def drop_empty_lane(self, lane: str) -> None:
        """Drop an empty lane."""
        del self._active[lane]


class LaneWatermarks:
    """Remembers where to continue reading in slow lanes. ``core/driver/watermarks.py`` explains the need."""

    def __init__(self) -> None:
        self._watermarks = dict[str, tuple[QueuePosition, float]]()  # lane -> (position, expiry)

    def expire(self, now: float) -> None:
        """Forget expired watermarks, so that jobs that have since appeared before one are found."""
        self._watermarks = {lane: each for lane, each in self._watermarks.items() if now < each[1]}

    def positions_for(self, lanes: Iterable[str]) -> dict[str, QueuePosition]:
        """Return the watermark of each of these lanes that has one."""
        return {lane: self._watermarks[lane][0] for lane in lanes if lane in self._watermarks}

    def record_start(self, lane: str, job: Claimed, *, began: float, took: float) -> None:
        """Remember a started job's position, if the start was slow or the lane already has a watermark."""
        if lane in self._watermarks or took >= SLOW_START_SECONDS:
            if lane in self._watermarks:
                end = self._watermarks[lane][1]
            else:
                end = began + min(WATERMARK_LIFETIME_FACTOR * took, MAX_WATERMARK_SECONDS)
            self._watermarks[lane] = QueuePosition(job.priority, job.due_at, job.job_id), end

    def drop(self, lane: str) -> bool:
        """Forget a lane's watermark, and return whether there was one."""
        return self._watermarks.pop(lane, None) is not None
