"""A small project with a site and jobs, whose files a test may edit."""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from tests.integration.example.shop_process import ROOT, is_listening
from tests.support import processes
from tests.support.databases import child_environment
from tests.support.ports import free_port
from tests.support.processes import Process, wait_until

FILES = {
    "manage.py": """
from django.core.management import execute_from_command_line

execute_from_command_line()
""",
    "config/settings.py": """
from tests.worker.settings import *

DEBUG, ROOT_URLCONF, MIDDLEWARE = True, "config.urls", []
INSTALLED_APPS = ["django_backwave", "tests.app", "shop"]
""",
    "config/wsgi.py": """
from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
""",
    "config/urls.py": """
import os, pathlib, time

from django.http import HttpResponse
from django.urls import path


def slow(request):
    pathlib.Path("asked").touch()
    while not os.path.exists("answer"):
        time.sleep(0.05)
    return HttpResponse("finished")


def debugged(request):
    answer = 6
    breakpoint()
    return HttpResponse(answer)


urlpatterns = [path("", lambda _: HttpResponse(os.getpid())), path("slow", slow), path("debugged", debugged)]
""",
    "config/lazy.py": 'TEXT = "old module"\n',
    "shop/__init__.py": "",
    "shop/models.py": "",
    "shop/templates/mail.txt": "old template",
    "shop/jobs.py": """
from django.template.loader import render_to_string

from django_backwave import job


@job
def mail():
    from config import lazy

    return [render_to_string("mail.txt"), lazy.TEXT]


@job(process=True)
def mail_in_a_runner():
    return [render_to_string("mail.txt")]


@job
def debugged():
    answer = 7
    breakpoint()
    return answer
""",
}

#: Becomes a command that leads a process group as under a shell, with a terminal if one is named.
LAUNCH = """
import os, sys

folder, terminal, *command = sys.argv[1:]
os.chdir(folder)
said = os.dup(2)
os.login_tty(os.open(terminal, os.O_RDWR)) if terminal else os.setsid()
os.dup2(said, 1), os.dup2(said, 2)
os.execv(sys.executable, [sys.executable, *command])
"""


class Project:
    """It uses the database of the running test."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port = folder, free_port()
        self.runserver = f"runserver 127.0.0.1:{self.port}"
        self.gunicorn = f"gunicorn config.wsgi --bind 127.0.0.1:{self.port}"
        for name, text in FILES.items():
            self.write(name, text)

    def write(self, name: str, text: str, *, mode: int = 0o644) -> Path:
        (file := self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(mode)
        return file

    def edit(self, name: str, text: str, process: Process, *, reloaders: int = 1) -> None:
        """Write a file, and touch it until the reloaders, which look once a second, have seen a change."""
        before, file = len(process.lines_with("changed, reloading")), self.write(name, text)
        wanted = before + reloaders
        wait_until(
            lambda: len(process.lines_with("changed, reloading")) >= wanted or os.utime(file), what=process
        )

    @contextmanager
    def manage(self, *arguments: str, terminal: str = "", **changes: str) -> Iterator[Process]:
        """Run a management command, and kill what is left of it in the end."""
        own = {"DJANGO_SETTINGS_MODULE": "config.settings", "PYTHONPATH": str(ROOT), "HOME": str(self.folder)}
        command = [sys.executable, "-c", LAUNCH, str(self.folder), terminal, "manage.py", *arguments]
        process = Process(command, child_environment(**own | changes))
        try:
            yield process
        except BaseException as error:
            error.add_note(str(process))
            raise
        finally:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            process.end()

    @contextmanager
    def serving(self, *arguments: str, **options: str) -> Iterator[Process]:
        """Run backwave_worker, and wait for a worker and the site."""
        with self.manage("backwave_worker", "--poll", "0.1", *arguments, **options) as process:
            process.wait_for("action=worker_started")
            wait_until(self.get, what=process)
            yield process

    def get(self, path: str = "") -> str | None:
        """Return the site's answer, by default the id of its process; None if it gives none."""
        connection = HTTPConnection("127.0.0.1", self.port, timeout=90)
        try:
            connection.request("GET", f"/{path}")
            return connection.getresponse().read().decode()
        except OSError, HTTPException:
            return None
        finally:
            connection.close()

    @property
    def is_listening(self) -> bool:
        return is_listening(self.port)


def worker_pids(process: Process) -> list[int]:
    """Return the process ids of all workers that have started so far, in order."""
    return [
        int(re.search(r"worker=[^:]+:(\d+):", line)[1])
        for line in process.lines_with("action=worker_started")
    ]


def wait_for_exit_code(process: Process) -> int | None:
    """Wait for this one process. `Process.wait` would also wait for all that write to its output."""
    wait_until(lambda: not process.running, what=process)
    return process.code


def touch_until_reloaded(process: processes.Process, module: Path) -> bool:
    """Touch the module until the reloader, which looks once a second, has seen two different times."""
    if process.lines_with("edited.py changed, reloading"):
        return True
    os.utime(module)
    return False
