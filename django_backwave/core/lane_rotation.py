"""The order in which one worker serves the lanes of one limit, and where it starts reading in each."""

import heapq
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import islice

from django_backwave.core.driver.watermarks import HINT_LIFETIME_FACTOR, MAX_HINT_SECONDS
from django_backwave.core.protocol import QueuePosition
from django_backwave.core.work import Claimed

#: The most lanes that one claim reads.
MAX_LANES_PER_CLAIM = 1000

#: About this many lanes per second are read before their gates are due to open, as an operator may open them.
REREADS_PER_SECOND = 100

#: A start that takes this long gives its lane a position hint, so that later starts skip the rows it read.
SLOW_START_SECONDS = 0.02


class LaneRotation:
    """A round-robin of lanes: the lane that has waited longest comes first.

    A *round* is the series of claims that it takes to fill the free slots. A lane that can't start a job
    *rests*: claims leave it out until the round ends, or longer. The other lanes are *awake*.
    """

    def __init__(
        self, random: Callable[[], float], monotonic: Callable[[], float], *, long_rests: bool
    ) -> None:
        """``long_rests``: lanes may rest beyond a round."""
        self._random, self._monotonic, self._long_rests = random, monotonic, long_rests
        self._awake = OrderedDict[str, None]()
        self._resting = set[str]()
        self._for_the_round = list[str]()
        self._for_longer = list[tuple[float, str]]()  # a heap, by the end of the rest
        self._opens_at = math.inf  # when the first of the lanes in ``_for_the_round`` opens
        self.in_round = False

    def __len__(self) -> int:
        return len(self._awake) + len(self._resting)

    @property
    def awake_count(self) -> int:
        """The number of lanes that are not resting."""
        return len(self._awake)

    @property
    def opens_in(self) -> float:
        """Seconds until a resting lane should be read again."""
        at = min([self._opens_at, *(end for end, _ in self._for_longer[:1])])
        return max(0.0, at - self._monotonic())

    def add(self, found: Iterable[str]) -> None:
        """Add the lanes that are new, in random order, so that workers rarely compete for the same one."""
        new = sorted({lane for lane in found if lane not in self._awake and lane not in self._resting})
        self._awake.update(dict.fromkeys(sorted(new, key=lambda _: self._random())))

    def next_lanes(self, slots: int) -> list[str]:
        """Return the next lanes to read: a few at the start of a round, and many if those had few jobs."""
        if self.in_round:
            return list(islice(self._awake, MAX_LANES_PER_CLAIM))
        self._wake_rested_lanes()
        return list(islice(self._awake, min(MAX_LANES_PER_CLAIM, 2 * slots)))

    def _wake_rested_lanes(self) -> None:
        woken, now = self._for_the_round, self._monotonic()
        while self._for_longer and self._for_longer[0][0] <= now:
            woken.append(heapq.heappop(self._for_longer)[1])
        self._resting.difference_update(woken)
        self._awake.update(dict.fromkeys(woken))
        self._for_the_round, self._opens_at = [], math.inf

    def mark_served(self, lane: str) -> None:
        """Move a lane to the end of the rotation."""
        self._awake.move_to_end(lane)

    def rest(self, lane: str, opens_in: float = 0.0) -> None:
        """Leave a lane out of this round. Among many lanes it rests longer, up to ``opens_in`` seconds."""
        if lane not in self._awake:
            return
        del self._awake[lane]
        self._resting.add(lane)
        now = self._monotonic()
        if opens_in and self._long_rests and len(self) > REREADS_PER_SECOND:
            heapq.heappush(self._for_longer, (now + min(opens_in, len(self) / REREADS_PER_SECOND), lane))
        else:
            self._for_the_round.append(lane)
            self._opens_at = min(self._opens_at, now + (opens_in or math.inf))

    def forget(self, lane: str) -> None:
        """Drop an empty lane."""
        del self._awake[lane]


class LaneHints:
    """Position hints for lanes in which a start was slow. ``core/driver/watermarks.py`` explains why."""

    def __init__(self) -> None:
        self._hints = dict[str, tuple[QueuePosition, float]]()  # each with the time at which it expires

    def expire(self, now: float) -> None:
        """Drop the expired hints: a hint hides any job that has since appeared before its position."""
        self._hints = {lane: hint for lane, hint in self._hints.items() if now < hint[1]}

    def positions_for(self, lanes: Iterable[str]) -> dict[str, QueuePosition]:
        """Return the position of each given lane that has a hint."""
        return {lane: self._hints[lane][0] for lane in lanes if lane in self._hints}

    def record_start(self, lane: str, job: Claimed, *, began: float, took: float) -> None:
        """Move a lane's hint past a job that has started, or create a hint if the start was slow."""
        if lane in self._hints or took >= SLOW_START_SECONDS:
            if lane in self._hints:
                end = self._hints[lane][1]
            else:
                end = began + min(HINT_LIFETIME_FACTOR * took, MAX_HINT_SECONDS)
            self._hints[lane] = QueuePosition(job.priority, job.due_at, job.job_id), end

    def drop(self, lane: str) -> bool:
        """Drop a lane's hint, and return whether it had one."""
        return self._hints.pop(lane, None) is not None
