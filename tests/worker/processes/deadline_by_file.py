"""Runs a command whose `--max-time` is over once the file BACKWAVE_TEST_DEADLINE_FILE exists.

A real deadline that is short enough to wait for might pass before a busy machine has started a job.
"""

import os
from pathlib import Path

import django
from django.core.management import execute_from_command_line


class FileDeadline(float):
    def __le__(self, now):
        return Path(os.environ["BACKWAVE_TEST_DEADLINE_FILE"]).exists()


if __name__ == "__main__":
    django.setup()
    from django_backwave.management.commands.backwave_worker import Command

    Command._deadline_for = lambda *_: FileDeadline()
    execute_from_command_line()
