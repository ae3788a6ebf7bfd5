"""Formats the stack of a running handler, to show where it is stuck."""

import asyncio
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Iterable
from itertools import dropwhile
from types import FrameType
from typing import Any

from django_backwave.core.text.storable_text import to_storable_text
from django_backwave.worker.running.errors import MAX_TRACEBACK_LENGTH

#: The most different stacks that are shown of one async handler's tasks.
MAX_TASK_STACKS = 10


def stack_of_thread(thread: int) -> str:
    """Format a thread's stack like a traceback, starting at the handler. Local variables are not shown."""
    if (innermost := sys._current_frames().get(thread)) is None:
        return ""
    frames = list(traceback.walk_stack(innermost))[::-1]
    if thread == threading.main_thread().ident:  # as in a runner; it begins with the frames of manage.py
        slot_frames = dropwhile(lambda each: not _module_of(each[0]).startswith(f"{__package__}."), frames)
        frames = list(slot_frames) or frames
    return _format_frames(frames)


def stack_of_task(task: asyncio.Task[Any]) -> str:
    """Format the calls in which a task waits. ``repr(task)`` is not used, because it may show values."""
    graph = asyncio.capture_call_graph(task)
    frames = [entry.frame for entry in reversed(graph.call_stack)] if graph else []
    return _format_frames([(frame, frame.f_lineno) for frame in frames])


def join_task_stacks(stacks: Iterable[str]) -> str:
    """Join the stacks of one handler's tasks, and show equal ones only once."""
    counts = Counter(filter(None, stacks))
    if counts.total() <= 1:
        return "".join(counts)
    rarest_first = sorted(counts, key=lambda stack: (counts[stack], stack))  # the handler's own occurs once
    total, shown = counts.total(), rarest_first[:MAX_TASK_STACKS]
    return "".join(f" {counts[stack]} of its {total} tasks:\n{stack}" for stack in shown)


def as_log_suffix(stack: str) -> str:
    """Format a stack for the end of a log line. An empty stack gives an empty string."""
    return f". Its stack (most recent call last):\n{stack.rstrip()}" if stack else ""


def _format_frames(frames: list[tuple[FrameType, int]]) -> str:
    handlers_frames = list(dropwhile(lambda each: _is_worker_frame(each[0]), frames))
    lines = traceback.StackSummary.extract(handlers_frames or frames).format()
    return to_storable_text("".join(lines))[-MAX_TRACEBACK_LENGTH:]


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _is_worker_frame(frame: FrameType) -> bool:
    module = _module_of(frame)
    return module == "threading" or module.startswith(("django_backwave.", "asyncio.", "concurrent."))
