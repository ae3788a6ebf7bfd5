"""Memory shared by a worker and its runner, for the lease, stop requests, the start time and the progress.

Socket messages would need a reader thread in the runner, which can't run while the handler holds the GIL.
After a long call into C, the handler would then see its lease as expired, although the worker has renewed it.
A message for the start time would also wake the worker one more time per job.
"""

import json
import mmap
import os
import struct
import zlib
from itertools import compress

from django_backwave import system
from django_backwave.client.notes import Progress
from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.protocol import StopReason
from django_backwave.core.work import Claimed
from django_backwave.worker import clock

#: The size of the shared memory. A job's progress as JSON takes up to 2,500 bytes, and a stack the rest.
PAGE_BYTES = 16_384

# Offsets of the fields that the worker writes.
_LEASE_ENDS = slice(0, 8)
_STOP_REASONS = slice(8, 8 + len(StopReason))  # one byte per reason to stop
_SHUTTING_DOWN = 22  # nonzero while the worker is shutting down
_KILL_PENDING = 23
_CONFIRMED_AT = slice(24, 32)
_STACK_REQUEST = 34  # changes with each request for the handler's stack

# Offsets of the fields that the runner writes.
_HOLDS_WRITE_LOCK = 32
_STACK_ANSWER = 33  # the last request that the runner has answered
_STARTED_AT = slice(40, 48)
_PROGRESS = 48
_STACK = 4096  # text that ends with a null byte

_TIMESTAMP = struct.Struct("d")
_PROGRESS_HEADER = struct.Struct("II")  # the length of a progress, and its checksum
_ALL_REASONS = tuple(StopReason)
_NO_REASONS = bytes(len(StopReason))


class SharedPage:
    """The memory page that a worker shares with one runner.

    It has no lock, because a killed runner could leave one held. Instead, each field has only one writer.
    """

    def __init__(self, descriptor: int) -> None:
        """Map the file of ``descriptor``, whose size is ``PAGE_BYTES``."""
        self._memory = mmap.mmap(descriptor, PAGE_BYTES)

    def close(self) -> None:
        """Unmap the page."""
        self._memory.close()

    def write_stop_switch(self, switch: StopSwitch) -> None:
        """Write the lease's end, the stop requests and the shutdown flag for the runner to read."""
        self._memory[_LEASE_ENDS] = _TIMESTAMP.pack(0.0 if switch.has_given_up else switch.lease_ends)
        self._memory[_STOP_REASONS] = (
            bytes(map(switch.was_requested, _ALL_REASONS)) if switch.any_requested else _NO_REASONS
        )
        self._memory[_SHUTTING_DOWN] = switch.shutting_down

    def read_stop_switch(self, switch: StopSwitch) -> None:
        """Update ``switch`` with the lease's end, the stop requests and the shutdown flag of the worker."""
        switch.extend_lease(_TIMESTAMP.unpack(self._memory[_LEASE_ENDS])[0])
        switch.shutting_down = bool(self._memory[_SHUTTING_DOWN])
        if (requested := self._memory[_STOP_REASONS]) != _NO_REASONS:
            for reason in compress(_ALL_REASONS, requested):
                switch.request_stop(reason)

    def announce_kill(self) -> None:
        """Set the flag that tells the runner that the worker is about to kill it."""
        self._memory[_KILL_PENDING] = True

    @property
    def is_kill_pending(self) -> bool:
        """Whether the worker has decided to kill the runner."""
        return bool(self._memory[_KILL_PENDING])

    @property
    def confirmed_at(self) -> float:
        """When the worker's poller and heartbeat last confirmed that they have their connections."""
        return float(_TIMESTAMP.unpack(self._memory[_CONFIRMED_AT])[0])

    @confirmed_at.setter
    def confirmed_at(self, value: float) -> None:
        self._memory[_CONFIRMED_AT] = _TIMESTAMP.pack(value)

    @property
    def holds_write_lock(self) -> bool:
        """Whether the runner's handler holds SQLite's write lock."""
        return bool(self._memory[_HOLDS_WRITE_LOCK])

    @holds_write_lock.setter
    def holds_write_lock(self, value: bool) -> None:
        self._memory[_HOLDS_WRITE_LOCK] = value

    @property
    def started_at(self) -> float:
        """The monotonic time at which the runner has last called a handler, or 0."""
        return float(_TIMESTAMP.unpack(self._memory[_STARTED_AT])[0])

    @started_at.setter
    def started_at(self, value: float) -> None:
        self._memory[_STARTED_AT] = _TIMESTAMP.pack(value)

    def request_stack(self) -> None:
        """Ask the runner to write its handler's stack, and to go on."""
        self._memory[_STACK_REQUEST] = (self._memory[_STACK_ANSWER] + 1) % 256

    @property
    def is_stack_requested(self) -> bool:
        """Whether the runner has yet to answer ``request_stack``."""
        return self._memory[_STACK_REQUEST] != self._memory[_STACK_ANSWER]

    def write_stack(self, stack: str) -> None:
        """Answer ``request_stack``. A stack that is too long loses its beginning."""
        data = (stack.encode() + b"\0")[_STACK - PAGE_BYTES :]
        self._memory[_STACK : _STACK + len(data)] = data
        self._memory[_STACK_ANSWER] = self._memory[_STACK_REQUEST]

    def read_stack(self) -> str:
        """Return the stack that the runner wrote last."""
        return self._memory[_STACK:].partition(b"\0")[0].decode(errors="replace")

    def write_progress(self, job: Claimed, progress: Progress) -> None:
        """Write a job's progress to the shared memory, replacing the previous value."""
        text = json.dumps([progress.done, progress.total, progress.message]).encode()
        data = _PROGRESS_HEADER.pack(len(text), _checksum(job, text)) + text
        self._memory[_PROGRESS : _PROGRESS + len(data)] = data

    def read_progress(self, job: Claimed) -> Progress | None:
        """Return this attempt's progress; None if it has none, or the runner is in the middle of a write."""
        length, checksum = _PROGRESS_HEADER.unpack_from(self._memory, _PROGRESS)
        text = self._memory[_PROGRESS + _PROGRESS_HEADER.size : _PROGRESS + _PROGRESS_HEADER.size + length]
        return Progress(*json.loads(text)) if length and checksum == _checksum(job, text) else None


def _checksum(job: Claimed, text: bytes) -> int:
    """Return a checksum of the text and the attempt, so that an earlier attempt's progress doesn't count."""
    return zlib.crc32(job.job_id.bytes + text, job.attempt)


class SharedMemoryStopSwitch(StopSwitch):
    """Tells a handler in a runner whether to stop. Each check reads the worker's state from shared memory."""

    def __init__(self, page: SharedPage) -> None:
        self._page: SharedPage | None = page
        self._completed = False
        super().__init__(lease_ends=0.0, clock=clock.monotonic)

    def detach(self) -> None:
        """Stop reading the shared memory, which the next attempt reuses.

        A thread that the handler left running may still use this object, and must not see that attempt.
        """
        self._page = None

    def mark_completed(self) -> None:
        """Note that the job's success is committed. From now on a lost lease doesn't count."""
        self._completed = True

    def die_if_kill_pending(self) -> None:
        """Die now if the worker has decided to kill this runner.

        The worker's signal may have interrupted a call in the handler, which then returned as if it had
        finished. That result must not be recorded.
        """
        if (page := self._page) is not None and page.is_kill_pending:
            system.kill(os.getpid())

    @property
    def holds_write_lock(self) -> bool:
        """Whether the handler holds SQLite's write lock.

        The flag is shared with the worker. The lock blocks the heartbeat, so without the flag the worker
        would take the lease for lost, and kill the handler.
        """
        return (page := self._page) is not None and page.holds_write_lock

    @holds_write_lock.setter
    def holds_write_lock(self, value: bool) -> None:
        if (page := self._page) is not None:
            page.holds_write_lock = value

    @property
    def lease_lost(self) -> bool:
        """Whether the job's lease is lost, according to the worker's latest state in shared memory.

        ``reason`` relies on this property to refresh that state.
        """
        self._refresh_from_page()
        return not self._completed and super().lease_lost

    @property
    def cancel_requested(self) -> bool:
        """Whether the worker has seen a cancel request."""
        self._refresh_from_page()
        return super().cancel_requested

    def _refresh_from_page(self) -> None:
        if (page := self._page) is not None:
            page.read_stop_switch(self)
