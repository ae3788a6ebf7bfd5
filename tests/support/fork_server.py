"""Templates: processes that have imported a project, and are forked for each management command of a test.

To start one from nothing takes a second of CPU time, nearly all of it for imports, and the tests start
hundreds. So each environment has one process that has done this and waits, without threads and without
connections; a fork of it runs the command. These templates are forked in turn, from a *base* that has only
imported Django. Signals, exit codes, files and databases are those of any process. What a template cannot
import is started from nothing, and can say so itself. So are the children of a supervisor, the example's
processes, and whatever is about the interpreter's own command line; and everything on macOS, whose system
libraries do not bear a fork without an exec.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections import OrderedDict
from importlib import import_module
from pathlib import Path

import django
from django.conf import settings
from django.core.checks.registry import registry

import django_backwave
from tests.support import subprocess_coverage
from tests.support.databases import chosen_database

MANAGE_PY = Path(__file__).parents[1] / "manage.py"

#: What `manage.py` is told to become the base, and a template.
BASE, TEMPLATE = "base", "template"

#: What the base imports; none of it reads the settings.
LIBRARIES = (
    "django.contrib.admin.views.main",
    "django.contrib.auth.checks",
    "django.core.management.base",
    "django.db.migrations.executor",
    "django.db.backends.sqlite3.base",
    "django.db.models",
    "django.db.models.sql.compiler",
    "django_backwave.core.driver.driver",
    "django_backwave.exceptions",
)
DRIVERS = {"postgres": ("django.db.backends.postgresql.base",)}

#: Templates that wait at the same time, at most; each holds some 50 MB.
MAX_TEMPLATES = 4


class ForkedProcess:
    """A process that a template has forked, with what `subprocess.Popen` offers of it."""

    def __init__(self, pid: int, end: int) -> None:
        """``end``: a descriptor on which its exit code will come."""
        self.pid = pid
        self.returncode: int | None = None
        self._end = end

    def poll(self) -> int | None:
        """Return how it ended, None if it has not."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float) -> int:
        """Wait for its end; raise subprocess.TimeoutExpired if it does not come."""
        if self.returncode is None:
            if not select.select([self._end], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(str(self.pid), timeout)
            self.returncode = int(os.read(self._end, 100))
            os.close(self._end)
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)


class ForkServerClient:
    """The tests' side of a process that waits to be forked."""

    def __init__(self, environment: dict[str, str], base: ForkServerClient | None) -> None:
        """Without a `base`, be one. The process gets its end of the line as its standard error."""
        self._line, theirs = socket.socketpair()
        with theirs:
            if base:
                self._process = base.fork([TEMPLATE], theirs.fileno(), environment)
            else:
                nothing = subprocess.DEVNULL
                command = [sys.executable, str(MANAGE_PY), BASE]
                self._process = subprocess.Popen(
                    command, env=environment, stdin=nothing, stdout=nothing, stderr=theirs
                )

    def fork(
        self, arguments: list[str], stderr: int, environment: dict[str, str] | None = None
    ) -> ForkedProcess | None:
        """Run a management command; None if this project cannot be imported without one."""
        end, theirs = os.pipe()
        pid = b""
        with contextlib.suppress(ConnectionError):
            socket.send_fds(self._line, [json.dumps([arguments, environment]).encode()], [stderr, theirs])
            pid = self._line.recv(100)
        os.close(theirs)
        if pid:
            return ForkedProcess(int(pid), end)
        os.close(end)
        return None

    def close(self) -> None:
        """End the template; what was forked goes on."""
        self._line.close()
        self._process.kill()
        self._process.wait(60)


_templates: OrderedDict[tuple[tuple[str, str], ...], ForkServerClient] = OrderedDict()
_bases: dict[tuple[tuple[str, str], ...], ForkServerClient] = {}


def start(arguments: list[str], environment: dict[str, str], stderr: int) -> ForkedProcess | None:
    """Run a management command in a fork of the environment's template; None if there can be none."""
    if sys.platform == "darwin":
        return None
    key = tuple(sorted(environment.items()))
    if key not in _templates:
        if len(_templates) == MAX_TEMPLATES:
            _templates.popitem(last=False)[1].close()
        # What the interpreter and the dynamic linker read only at their start.
        early = tuple(each for each in key if each[0].startswith(("PYTHON", "LD_", "LC_", "LANG", "TZ")))
        if early not in _bases:
            _bases[early] = ForkServerClient(environment, None)
        _templates[key] = ForkServerClient(environment, _bases[early])
    _templates.move_to_end(key)
    return _templates[key].fork(arguments, stderr)


@atexit.register
def _close_all() -> None:
    for each in (*_templates.values(), *_bases.values()):
        each.close()


# The template's side.


def serve_forks() -> None:
    """Import, and wait; return in each fork, with a command line of its own, and nowhere else."""
    line = socket.socket(fileno=os.dup(2))
    os.dup2(1, 2)  # which leads nowhere
    if sys.argv[1] == BASE:
        modules = (*LIBRARIES, *DRIVERS.get(chosen_database(), ()))
    else:
        django.setup()
        # Django's own checks would find the same in each fork, and take a third of its start.
        registry.registered_checks = {
            check for check in registry.registered_checks if not check.__module__.startswith("django.")
        }
        # None with handlers, of which a supervisor knows nothing.
        modules = (settings.ROOT_URLCONF, "django_backwave.management.commands.backwave_worker")
    for module in modules:
        import_module(module)
    # An override must be applied before other modules import its constant by name.
    if sys.argv[1] == TEMPLATE and "BACKWAVE_TEST_OVERRIDES" not in os.environ:
        _import_what_a_worker_loads_at_its_start()
    subprocess_coverage.save()
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody asks how a keeper ended
    while True:
        message, files, _, _ = socket.recv_fds(line, 2**20, 2)
        if not message:
            os._exit(0)  # what the project wants to do at the end of a process is for the forks
        stderr, end = files
        if not os.fork():
            _fork_and_report_exit(line, stderr, end)
            _become_command(*json.loads(message), stderr)
            return
        os.close(stderr)
        os.close(end)


def _import_what_a_worker_loads_at_its_start() -> None:
    """Spare each fork a hundred imports. The tests of the preloading itself start from nothing."""
    from django_backwave import add_ons
    from django_backwave.management import preload

    preload._import_modules(preload._MODULES)
    add_ons.load_hook("worker")


def _fork_and_report_exit(line: socket.socket, stderr: int, end: int) -> None:
    """Fork the command's process, in which this returns, and stay to tell how it ends."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    pid = os.fork()
    if not pid:
        line.close()
        os.close(end)
        return
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.close(stderr)  # whoever reads it waits for its end
    line.send(str(pid).encode())
    line.close()
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    os.write(end, str(code).encode())
    os._exit(0)


def _become_command(arguments: list[str], environment: dict[str, str] | None, stderr: int) -> None:
    """Take the place of a process that was started with this command line."""
    if environment:  # otherwise the template's stays, with what the project has changed in it
        os.environ.clear()
        os.environ.update(environment)
        django_backwave._EARLY_ENVIRONMENT.clear()
        django_backwave._EARLY_ENVIRONMENT.update(environment)
        # /proc has the environment of the base.
        import_module("django_backwave.system.posix")._ENVIRONMENT = Path(os.devnull)
    os.dup2(stderr, 2)
    os.close(stderr)
    sys.argv = [str(MANAGE_PY), *arguments]
    sys.orig_argv = [sys.executable, *sys.argv]  # by which a supervisor starts its children
