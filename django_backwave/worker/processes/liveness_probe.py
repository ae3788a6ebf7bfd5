"""The file that a liveness probe watches."""

from pathlib import Path

from django_backwave.logs import get_logger

logger = get_logger("worker")


class HeartbeatFile:
    """Touches a file. If that fails, the probe sees a stale file, but jobs are not affected."""

    def __init__(self, path: Path) -> None:
        self._path = path.absolute()  # a handler may change the working directory
        self._failed = False

    def touch(self) -> None:
        """Touch the file. If that fails repeatedly, log only the first failure."""
        try:
            self._path.touch()
        except OSError as error:
            if not self._failed:
                logger.error(
                    "action=heartbeat_file_failed path=%s error=%s: the worker continues, but its liveness "
                    "probe will fail",
                    self._path,
                    error.strerror,
                )
            self._failed = True
        else:
            self._failed = False
