"""Pause a handler between its writes and its return, so that the demo and chaos run can kill it there.

This does nothing unless SHOP_MIDDLE is set in the environment.

SHOP_MIDDLE           a folder in which each paused handler keeps a marker file, named after its pid;
                      handlers stay paused while it contains a file named ``hold``
SHOP_MIDDLE_SECONDS   the maximum length of the random pause
"""

from __future__ import annotations

import os
import random
import threading
import time
from pathlib import Path


def pause(**_: object) -> None:
    """Create a marker file, pause, and remove the marker."""
    folder = os.environ.get("SHOP_MIDDLE")
    if not folder:
        return
    marker = Path(folder) / f"{os.getpid()}-{threading.get_ident()}"
    marker.touch()
    time.sleep(random.random() * float(os.environ.get("SHOP_MIDDLE_SECONDS", "0")))
    while (Path(folder) / "hold").exists():
        time.sleep(0.01)
    marker.unlink()


def markers_for_process(folder: Path, pid: int) -> list[Path]:
    """Return a process's marker files. If it is dead, they show which handlers died while paused."""
    return list(folder.glob(f"{pid}-*"))
