"""The worker's only source of time and random numbers."""

import random as _random
import time

#: Return seconds on a clock that never goes back. The values mean nothing outside this process.
monotonic = time.monotonic

#: Return a random number in [0, 1).
random = _random.Random().random  # noqa: S311 - only used for jitter, never for secrets
