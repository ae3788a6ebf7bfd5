"""Loaded by a worker beside its handlers: a library that sends the last it has when the process ends.

BACKWAVE_TEST_FAREWELL   a file to which it says goodbye
BACKWAVE_TEST_LINGERS    if set, it never comes to an end with that
"""

import atexit
import os
import threading

from django_backwave.worker.processes import ending
from tests.processes import append

if "BACKWAVE_TEST_LINGERS" in os.environ:
    ending.EXIT_GRACE = 0.3


@atexit.register
def say_goodbye() -> None:
    """Say it, and go or stay."""
    append(os.environ["BACKWAVE_TEST_FAREWELL"], "goodbye")
    if "BACKWAVE_TEST_LINGERS" in os.environ:
        threading.Event().wait()
