"""The commands' ``--reload``: Django's reloader, made to outlive mistakes in the code."""

import os
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from django.conf import settings
from django.core.management.base import CommandError
from django.utils import autoreload

from django_backwave.worker.processes.ending import end_process

#: The exit code at which the watched process is started again.
START_AGAIN = 3

#: Seconds that a handler may go on when code has changed, before it is told to stop.
RELOAD_PATIENCE = 2.0


def reloading(run: Callable[[], None], stop: Callable[[], None]) -> None:
    """Call ``run`` in a process that is replaced when code changes; ``stop`` is called before that."""
    if not settings.DEBUG:
        raise CommandError("--reload is for development: it needs DEBUG = True.")

    def watched() -> None:
        try:
            run()
        except Exception as error:
            _start_again_when_mended(error)

    autoreload.autoreload_started.connect(_survive_imports)
    try:
        if os.environ.get(autoreload.DJANGO_AUTORELOAD_ENV) == "true":
            autoreload.run_with_reloader(watched)
        else:
            _restart_until_stopped()
    finally:
        stop()


def _restart_until_stopped() -> None:
    """Start the watched process again and again, also after an error in the models or the settings.

    Django survives those only for ``runserver``: any other command exits with 1 before it watches a file.
    """
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    arguments = autoreload.get_child_arguments()
    environment = os.environ | {autoreload.DJANGO_AUTORELOAD_ENV: "true"}
    if getattr(sys.stdout, "write_through", False):  # python -u
        environment.setdefault("PYTHONUNBUFFERED", "1")
    with suppress(KeyboardInterrupt):
        while True:
            code = _Code()  # not afterwards, which would miss a mend during the failed start
            status = subprocess.call(arguments, env=environment, close_fds=False)  # noqa: S603
            if status == 1:
                code.wait_for_change()
            elif status != START_AGAIN:
                sys.exit(status)


def _start_again_when_mended(error: Exception) -> NoReturn:
    """Show an error and wait. Django would watch only the imported modules and the one at fault."""
    cause = error.__cause__ if isinstance(error, ImportError) and error.__cause__ else error
    files = [frame.filename for frame in traceback.extract_tb(cause.__traceback__)]
    if isinstance(cause, SyntaxError) and cause.filename:
        files.append(cause.filename)
    code = _Code(*files)
    if isinstance(cause, CommandError):
        sys.stderr.write(f"CommandError: {cause}\n")
    else:
        traceback.print_exception(cause)
    code.wait_for_change()
    end_process(START_AGAIN)


class _Code:
    """This process's modules and those beside them, as they are now: a missing one may be at fault."""

    def __init__(self, *further: str) -> None:
        files = [*_listed(autoreload.iter_all_python_module_files), *map(Path, further)]
        self._folders = {file.parent for file in files if file.is_absolute()}
        self._times = self._read()

    def wait_for_change(self) -> None:
        """Return when a module has been changed, added or removed."""
        if self._read() == self._times:
            sys.stderr.write("Stopped by an error. Waiting for the code to change.\n")
        while self._read() == self._times:
            time.sleep(autoreload.StatReloader.SLEEP_TIME)

    def _read(self) -> dict[Path, float]:
        times = {}
        for folder in self._folders:
            for file in (*folder.glob("*.py"), *folder.glob("*/__init__.py")):
                with suppress(OSError):
                    times[file] = file.stat().st_mtime
        return times


def _survive_imports(sender: Any, **_: Any) -> None:
    sender.watched_files = partial(_listed, sender.watched_files)


def _listed(files: Callable[..., Iterable[Path]], *args: Any, **kwargs: Any) -> list[Path]:
    """List the modules' files, again if a module leaves ``sys.modules`` meanwhile.

    An import that fails in another thread does that, and Django's reloader would end with KeyError.
    """
    for _ in range(5):
        with suppress(KeyError):
            return list(files(*args, **kwargs))
    return list(files(*args, **kwargs))
