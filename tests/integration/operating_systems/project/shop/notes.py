"""Files through which a handler and the test talk."""

import os
import time
from pathlib import Path

NOTES = Path("notes")


def write_note(name, value):
    """Write a note, which the test never sees half written."""
    draft = NOTES / f"{name}.draft"
    draft.write_text(str(value))
    draft.replace(NOTES / name)


def block_until_released(name):
    """Note this process's id, and wait until the test releases the name."""
    write_note(name, os.getpid())
    while not (NOTES / f"{name}.go").exists():
        time.sleep(0.05)
