"""Runs a command whose `--max-time` is over once the file BACKWAVE_TEST_DEADLINE_FILE exists.

A real deadline that is short enough to wait for might pass before a busy machine has started a job.
"""

import os
import time
from pathlib import Path

import django
from django.core.management import execute_from_command_line


class FileDeadline(float):
    def __le__(self, now):
        time.sleep(float(os.environ.get("BACKWAVE_TEST_DEADLINE_CHECK_SECONDS", "0")))
        return Path(os.environ["BACKWAVE_TEST_DEADLINE_FILE"]).exists()

    def __gt__(self, now):
        return not self <= now


if __name__ == "__main__":
    django.setup()
    from django_backwave.management.commands.backwave_worker import Command

    Command._deadline_for = lambda *_: FileDeadline()
    execute_from_command_line()
