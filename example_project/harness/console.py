"""The demo's console output, and waiting for conditions with a progress line."""

from __future__ import annotations

import sys
import textwrap
import time
from collections.abc import Callable

LINE_WIDTH = 96

#: The poll interval of `wait_until`.
POLL_SECONDS = 0.05


class DemoFailed(Exception):
    """A step of the demo timed out or had an unexpected result."""


def print_scene_title(number: int, title: str) -> None:
    """Begin a scene."""
    print(f"\n{number}. {title}\n", flush=True)


def print_paragraph(text: str, *, indent: int = 3) -> None:
    """Print a paragraph."""
    margin = " " * indent
    lines = textwrap.wrap(
        text,
        LINE_WIDTH,
        initial_indent=margin,
        subsequent_indent=margin,
        break_long_words=False,
        break_on_hyphens=False,
    )
    print("\n".join(lines), flush=True)


def wait_until(
    what: str,
    condition: Callable[[], bool],
    *,
    check: Callable[[], None] = lambda: None,
    timeout: float = 90.0,
) -> None:
    """Wait for a condition, and print its description and the elapsed time.

    ``check`` runs at each poll, and can raise to abort the wait. Raises DemoFailed after ``timeout`` seconds.
    """
    started = time.monotonic()
    is_terminal = sys.stdout.isatty()
    if is_terminal:
        print(f"   wait: {what} ...", end="\r", flush=True)
    while not condition():
        check()
        if time.monotonic() - started > timeout:
            raise DemoFailed(f"waited {timeout:.0f} s in vain until {what}")
        time.sleep(POLL_SECONDS)
    took = f"{time.monotonic() - started:.1f} s"
    print(f"   wait: {what:<{LINE_WIDTH - 16}} {took:>6}", flush=True)
