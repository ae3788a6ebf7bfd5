"""Sets log levels for the life of a worker or consumer, which may run inside another program."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager

_lock = threading.Lock()

#: Has an item for each command that runs in this process. Tests may run several in threads.
_running_commands: list[None] = []

#: Each changed logger or handler, with its earlier level and the one that it was given.
_changes: list[tuple[logging.Logger | logging.Handler, int, int]] = []


def set_level_while_running(target: logging.Logger | logging.Handler, level: int) -> None:
    """Set a level until the end of ``restoring_levels``."""
    _changes.append((target, target.level, level))
    target.setLevel(level)


@contextmanager
def restoring_levels() -> Iterator[None]:
    """Undo ``set_level_while_running`` after the last such block, unless the level has changed since."""
    with _lock:
        _running_commands.append(None)
    try:
        yield
    finally:
        with _lock:
            _running_commands.pop()
            while _changes and not _running_commands:
                target, earlier, given = _changes.pop()
                if target.level == given:
                    target.setLevel(earlier)
