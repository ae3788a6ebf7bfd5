"""Leaves a working directory that a job has entered and then deleted."""

import os
from contextlib import suppress

from django_backwave.logs import get_logger

logger = get_logger("worker")


class WorkingDirectory:
    """Remembers the directory that the process has before its first job."""

    def __init__(self) -> None:
        self._original: str | None = None
        with suppress(OSError):  # a deploy has deleted the directory
            self._original = os.getcwd()
        self._has_warned = False

    def needs_restoring(self) -> bool:
        """Whether the working directory is deleted, and the original one is there to go back to."""
        try:
            os.getcwd()
        except OSError as error:
            is_deleted = isinstance(error, FileNotFoundError)
            return is_deleted and self._original is not None and os.path.isdir(self._original)
        return False

    def restore(self) -> None:
        """Leave a deleted directory. No handler may run, or its relative paths would move to the project."""
        if self._original is not None and self.needs_restoring():
            with suppress(OSError):
                os.chdir(self._original)

    def warn_once(self) -> None:
        """Log that the directory has been deleted, unless that was logged before."""
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "action=directory_deleted: the working directory has been deleted, probably by a job. The "
                "process goes back to %s once no handler runs. Give process=True to a job that calls chdir()",
                self._original,
            )
