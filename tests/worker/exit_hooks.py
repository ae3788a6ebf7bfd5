"""Loaded by a worker beside its handlers: a library that sends the last it has when the process ends.

BACKWAVE_TEST_FAREWELL   a file to which it says goodbye
BACKWAVE_TEST_LINGERS    "yes": it never comes to an end with that; "thread" or "object": one of these hangs;
                        "endlessly": as "yes", and its grace is longer than any test waits
"""

import atexit
import os
import threading
import time

from django_backwave.worker.processes import termination
from tests.support.processes import append_line

if "BACKWAVE_TEST_LINGERS" in os.environ:
    termination.EXIT_GRACE_SECONDS = 0.3
if os.environ.get("BACKWAVE_TEST_LINGERS") == "endlessly":
    termination.EXIT_GRACE_SECONDS = 600.0
if os.environ.get("BACKWAVE_TEST_LINGERS") == "thread":
    threading.Thread(target=threading.Event().wait).start()


class HangsOnDeletion:
    """Hangs when it is freed."""

    def __del__(self, sleep=time.sleep) -> None:
        sleep(600)


if os.environ.get("BACKWAVE_TEST_LINGERS") == "object":
    termination.EXIT_GRACE_SECONDS = 1.0
    threading.stubborn = HangsOnDeletion()


@atexit.register
def say_goodbye() -> None:
    """Say it, and go or stay."""
    append_line(os.environ["BACKWAVE_TEST_FAREWELL"], "goodbye")
    if os.environ.get("BACKWAVE_TEST_LINGERS") in ("yes", "endlessly"):
        threading.Event().wait()
