"""Formats the stack of a running handler, to show where it is stuck."""

import sys
import traceback
from itertools import dropwhile
from types import FrameType

from django_backwave.core.text.storable_text import to_storable_text
from django_backwave.worker.running.errors import MAX_TRACEBACK_LENGTH


def stack_of_thread(thread: int) -> str:
    """Format a thread's stack like a traceback, starting at the handler. Local variables are not shown."""
    if (innermost := sys._current_frames().get(thread)) is None:
        return ""
    frames = list(traceback.walk_stack(innermost))[::-1]
    handlers_frames = list(dropwhile(lambda each: _is_worker_frame(each[0]), frames))
    lines = traceback.StackSummary.extract(handlers_frames or frames).format()
    return to_storable_text("".join(lines))[-MAX_TRACEBACK_LENGTH:]


def as_log_suffix(stack: str) -> str:
    """Format a stack for the end of a log line. An empty stack gives an empty string."""
    return f". Its stack (most recent call last):\n{stack.rstrip()}" if stack else ""


def _is_worker_frame(frame: FrameType) -> bool:
    module = str(frame.f_globals.get("__name__"))
    return module == "threading" or module.startswith(("django_backwave.", "asyncio."))
