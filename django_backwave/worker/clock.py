"""The worker's only source of time and random numbers."""

import random as _random
import time

#: Seconds that never go back; they mean nothing outside this process.
monotonic = time.monotonic

#: A number in [0, 1).
random = _random.Random().random  # noqa: S311 - it spreads retries, and keeps no secret
