"""The worker processes of the demo and the chaos run, and their temporary database and folder."""

from __future__ import annotations

import logging
import os
import re
import secrets
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote, urlsplit

from django.conf import settings
from django.db import DatabaseError, connection, transaction
from django.test.utils import setup_test_environment, teardown_test_environment
from shop.jobs import nightly

from django_backwave import schedules
from django_backwave.system import start_process, unsupported_python_reason
from harness.console import DemoFailed, wait_until
from harness.os_compat import HAS_SIGNALS

MANAGE_PY = Path(__file__).resolve().parents[1] / "manage.py"

#: The worker names itself host:pid:random.
WORKER_NAME_PATTERN = re.compile(r"action=worker_started worker=(\S+)")


class WorkerProcess:
    """One ``manage.py backwave_worker``, with its log in a file."""

    def __init__(self, label: str, *options: str, folder: Path) -> None:
        self.label = label
        self.log_file = folder / f"worker-{label}.log"
        with self.log_file.open("w") as log:
            # Unlike Popen, it gives the worker's own process on Windows, and not a launcher's.
            self._process = start_process(
                [sys.executable, str(MANAGE_PY), "backwave_worker", *options],
                os.environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        self._expected_to_die = False
        self._frozen = False

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def exit_code(self) -> int | None:
        """The exit code: None while running, or the negative signal number if it was killed."""
        return self._process.poll()

    def log(self) -> str:
        return self.log_file.read_text(errors="replace")

    def name(self) -> str | None:
        """Return the name under which the worker holds leases, None before it has started."""
        found = WORKER_NAME_PATTERN.search(self.log())
        return found.group(1) if found else None

    def find_log_line(self, *words: str) -> str | None:
        """Return the first line of the log that has all of these words."""
        return next((line for line in self.log().splitlines() if all(word in line for word in words)), None)

    def expect_exit(self) -> None:
        """Don't treat this worker's exit as a failure of the demo."""
        self._expected_to_die = True

    def kill(self) -> None:
        """Kill the worker immediately, like a crash or the OOM killer."""
        self._expected_to_die = True
        self._process.kill()
        self._process.wait()

    def freeze(self) -> None:
        """Suspend the worker with SIGSTOP, like a long pause of its machine.

        A worker that stopped with SQLite's write lock would block all others. Its threads run on for a moment
        after the signal, so this process holds the lock until the last of them has stopped.
        """
        self._frozen = True
        with transaction.atomic():  # the shop's transactions take that lock at BEGIN
            self._process.send_signal(signal.SIGSTOP)
            if self.exit_code is None:
                os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def thaw(self) -> None:
        """Resume the frozen worker."""
        self._frozen = False
        self._process.send_signal(signal.SIGCONT)

    def raise_if_crashed(self) -> None:
        """Raise DemoFailed if the worker has exited unexpectedly."""
        if self.exit_code is not None and not self._expected_to_die:
            tail = "\n".join(self.log().splitlines()[-15:])
            raise DemoFailed(
                f"worker {self.label} ended by itself with exit code {self.exit_code}. "
                f"The end of its log:\n{tail}"
            )

    def stop(self) -> None:
        """Stop the worker gracefully and expect exit code 0. On Windows, kill it instead."""
        if not HAS_SIGNALS:
            self.kill()
            return
        self._process.send_signal(signal.SIGTERM)
        self._process.wait(timeout=30)
        self.check_stopped()

    def check_stopped(self) -> None:
        if self.exit_code != 0:
            raise DemoFailed(f"worker {self.label} stopped with exit code {self.exit_code}, not 0")

    def kill_if_running(self) -> None:
        """Kill the worker unless it has already exited."""
        if self.exit_code is None:
            self.kill()
            if self._frozen:
                self.thaw()


class Workers:
    """The demo's workers, by label."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._by_label: dict[str, WorkerProcess] = {}

    def start(self, label: str, *options: str) -> WorkerProcess:
        worker = WorkerProcess(label, *options, folder=self._folder)
        self._by_label[label] = worker
        return worker

    def label_of(self, name: str) -> str:
        """Return the label of the worker with this name (host:pid:random)."""
        named = (label for label, worker in self._by_label.items() if worker.name() == name)
        return next(named, name)

    def wait_until(self, what: str, condition: Callable[[], bool]) -> None:
        """Wait for a condition, and fail early if a worker crashes."""

        def check() -> None:
            for worker in self._by_label.values():
                worker.raise_if_crashed()

        wait_until(what, condition, check=check)

    def stop(self, *workers: WorkerProcess) -> None:
        for worker in workers:
            worker.stop()
            worker.expect_exit()  # it was stopped on purpose

    def kill_all(self) -> None:
        for worker in self._by_label.values():
            worker.kill_if_running()


@contextmanager
def isolated_environment(folder: Path | None = None) -> Iterator[Path]:
    """Give this process and its children a separate folder, gateway log and database.

    The database is migrated. On PostgreSQL it is created on the server in DATABASE_URL, and dropped at the
    end. The folder is deleted too, unless the caller supplied it.
    """
    if refusal := unsupported_python_reason():
        raise DemoFailed(refusal)
    setup_test_environment()  # for Django's test client, which plays the customers
    logging.getLogger("django.request").setLevel(logging.ERROR)  # one 409 response is expected
    try:
        if folder is not None:
            folder.mkdir(parents=True)
            with _temporary_database(folder):
                yield folder
        else:
            temporary_dir = tempfile.TemporaryDirectory(prefix="backwave-demo-", ignore_cleanup_errors=True)
            with temporary_dir as name, _temporary_database(Path(name)):
                yield Path(name)
    finally:
        teardown_test_environment()


@contextmanager
def _temporary_database(folder: Path) -> Iterator[None]:
    settings.GATEWAY_FILE = folder / "gateway.jsonl"
    os.environ["SHOP_GATEWAY_FILE"] = str(settings.GATEWAY_FILE)
    on_sqlite = connection.vendor == "sqlite"
    before = connection.settings_dict["NAME"]
    name = str(folder / "shop.sqlite3") if on_sqlite else f"backwave_demo_{secrets.token_hex(4)}"
    connection.settings_dict["TEST"]["NAME"] = name
    try:
        # As for a test run: Django knows for each vendor how to make, migrate and drop a database.
        connection.creation.create_test_db(verbosity=0, autoclobber=True)
    except DatabaseError as error:
        raise DemoFailed(f"no database of its own could be made: {str(error).strip()}") from error
    try:
        url = urlsplit(os.environ.get("DATABASE_URL") or "sqlite://")
        os.environ["DATABASE_URL"] = (
            f"sqlite:///{quote(name)}" if on_sqlite else url._replace(path=f"/{name}").geturl()
        )
        schedules.pause(nightly.name)  # or a run at 3:00 would count one job too many
        yield
    finally:
        connection.close()
        if not on_sqlite:
            connection.creation.destroy_test_db(before, verbosity=0)
