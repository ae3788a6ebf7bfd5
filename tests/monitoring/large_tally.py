"""Loaded by a worker: each of its writes has 3,000 kinds, of a minute that is over."""

import time

from django_backwave.core.tally import TallyKey
from django_backwave.worker.tally_writer import TallyWriter

MINUTE = int(time.time() // 3600 * 60) - 1
KINDS = [TallyKey(MINUTE, f"job{n % 15}", f"tenant{n // 15}", "succeeded", "", 3) for n in range(3000)]


def write_tally_with_all_kinds(self, usual=TallyWriter._write_if_needed):
    if len(self._sums) < len(KINDS):
        self.add_counts((kind, (1, 0.005, 0.0)) for kind in KINDS)
    return usual(self)


TallyWriter._write_if_needed = write_tally_with_all_kinds
