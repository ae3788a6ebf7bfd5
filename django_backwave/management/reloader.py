"""The commands' ``--reload``: Django's reloader, made to outlive mistakes in the code."""

import os
import signal
import subprocess
import sys
import sysconfig
import time
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import product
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
        started = time.time()
        try:
            run()
        except Exception as error:
            _start_again_when_mended(error, started)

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
            started = time.time()
            status = subprocess.call(arguments, env=environment, close_fds=False)  # noqa: S603
            if status == 1:
                _wait_for_change(started)
            elif status != START_AGAIN:
                sys.exit(status)


def _start_again_when_mended(error: Exception, started: float) -> NoReturn:
    """Show an error and wait. Django would watch only the imported modules and the one at fault."""
    cause = error.__cause__ if isinstance(error, ImportError) and error.__cause__ else error
    files = [frame.filename for frame in traceback.extract_tb(cause.__traceback__)]
    if isinstance(cause, SyntaxError) and cause.filename:
        files.append(cause.filename)
    if isinstance(cause, CommandError):
        sys.stderr.write(f"CommandError: {cause}\n")
    else:
        traceback.print_exception(cause)
    _wait_for_change(started, *files)
    end_process(START_AGAIN)


def _wait_for_change(started: float, *further: str) -> None:
    """Return when the project's code has changed, at once if that happened during the failed start."""
    installed = [Path(sysconfig.get_path(name)).resolve() for name in ("stdlib", "purelib", "platlib")]
    files = [*_listed(autoreload.iter_all_python_module_files), *map(Path, further)]
    folders = {file.resolve().parent for file in files if file.is_absolute()}
    own = [folder for folder in folders if not any(map(folder.is_relative_to, installed))]
    before, now = _times_in(own), time.time()
    if any(started < changed <= now for changed in before.values()):
        return
    sys.stderr.write("Stopped by an error. Waiting for the code to change.\n")
    while _times_in(own) == before:
        time.sleep(autoreload.StatReloader.SLEEP_TIME)


def _times_in(folders: Iterable[Path]) -> dict[Path, float]:
    """Return when modules were changed, also those that nobody has imported: one of them may be missing."""
    times = {}
    for folder, pattern in product(folders, ("*.py", "*/*.py", "*/*/*.py")):
        for file in folder.glob(pattern):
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
