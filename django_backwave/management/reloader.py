"""The commands' ``--reload``: Django's reloader, made to outlive mistakes in the code."""

import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from django.utils import autoreload

#: Seconds that a handler may go on when code has changed, before it is told to stop.
RELOAD_PATIENCE = 2.0


def reloading(run: Callable[[], None], stop: Callable[[], None]) -> None:
    """Call ``run`` in a process that is replaced when code changes; ``stop`` is called before that."""
    if not settings.DEBUG:
        raise CommandError("--reload is for development: it needs DEBUG = True.")

    def watched() -> None:
        try:
            run()
        except ImportError as error:
            # The reloader goes by the error to watch the broken file, and discovery's own names none.
            raise error.__cause__ or error from None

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
    with suppress(KeyboardInterrupt):
        while True:
            before = _times_of_code()  # not afterwards, which would miss a mend during the failed start
            if (code := autoreload.restart_with_reloader()) != 1:
                sys.exit(code)
            if _times_of_code() == before:
                sys.stderr.write("Stopped by an error. Waiting for the code to change.\n")
            while _times_of_code() == before:
                time.sleep(autoreload.StatReloader.SLEEP_TIME)


def _times_of_code() -> dict[Path, float]:
    """Return when this process's modules were changed, and those beside them: a new one may be at fault."""
    watcher = autoreload.StatReloader()
    for folder in {file.parent for file in watcher.watched_files()}:
        watcher.watch_dir(folder, "*.py")
    return dict(watcher.snapshot_files())


def _survive_imports(sender: Any, **_: Any) -> None:
    """Make Django's reloader list its files again if a module leaves ``sys.modules`` while it does so.

    An import that fails in another thread does that, and the reloader would end with KeyError.
    """
    watched_files = sender.watched_files

    def listed(*args: Any, **kwargs: Any) -> list[Path]:
        for _ in range(5):
            with suppress(KeyError):
                return list(watched_files(*args, **kwargs))
        return list(watched_files(*args, **kwargs))

    sender.watched_files = listed
