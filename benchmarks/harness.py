"""A place for each run: a fresh database or a name of its own in a broker, workers, and stamps."""

from __future__ import annotations

import json
import secrets
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psycopg

from benchmarks import environment, processes, server
from benchmarks.contestants import Contestant
from benchmarks.paths import ROOT
from benchmarks.proxy import Proxy
from benchmarks.timestamps import JOB_COUNT_ENV, TIMESTAMPS_ENV, TimestampFile

#: Seconds for what is not measured: creating tables, enqueuing the jobs of a drain, starting the workers.
PREPARE_TIMEOUT, ENQUEUE_TIMEOUT, START_TIMEOUT = 120.0, 900.0, 30.0
#: The file for what workers say.
LOG_NAME = "workers.log"
#: Seconds between two looks.
POLL_SECONDS = 0.005


@dataclass(slots=True)
class Sandbox:
    """Where one run happens."""

    contestant: Contestant
    environment: dict[str, str]
    folder: Path
    concurrency: int
    database_url: str | None = None  # the URL, on PostgreSQL
    server_pid: int | None = None  # the database server's process, if it is known
    proxy: Proxy | None = None  # between the workers and the database

    def run_client(
        self, action: str, *arguments: float, timeout: float = ENQUEUE_TIMEOUT, **changes: str
    ) -> Any:
        """Do an action of `benchmarks.client` in a process of its own; return what it said."""
        line = ["-m", "benchmarks.client", self.contestant.app, action, *map(str, arguments)]
        return json.loads(processes.run_python(line, {**self.environment, **changes}, timeout=timeout))

    def create_timestamps(self, jobs: int) -> TimestampFile:
        """Create a file for the stamps of so many jobs, which workers started from now on use."""
        path = self.folder / f"stamps-{secrets.token_hex(4)}"
        self.environment |= {TIMESTAMPS_ENV: str(path), JOB_COUNT_ENV: str(jobs)}
        return TimestampFile(path, jobs)

    @contextmanager
    def use_proxy(self, *, delay: float = 0.0) -> Iterator[Proxy]:
        """Put a proxy before the database for the workers that start from now on, and for nobody else."""
        with Proxy(self.environment["BENCH_DATABASE_URL"], delay=delay) as self.proxy:
            yield self.proxy
        self.proxy = None

    @contextmanager
    def run_workers(self, count: int, *options: str) -> Iterator[processes.Workers]:
        """Run so many workers of the contestant."""
        with processes.Workers(self.folder / LOG_NAME) as running:
            for number in range(count):
                self.start_worker(running, f"worker-{number}", *options)
            yield running

    def start_worker(self, running: processes.Workers, name: str, *options: str) -> Any:
        """Start one more worker."""
        variables = self.environment | ({"BENCH_DATABASE_URL": self.proxy.url} if self.proxy else {})
        values = {"name": name, "concurrency": str(self.concurrency), **variables}
        line = [argument.format(**values) for argument in self.contestant.worker]
        return running.start([*line, *options], variables)

    def read_log(self) -> str:
        """Return what the workers said."""
        log = self.folder / LOG_NAME
        return log.read_text(errors="replace") if log.exists() else ""

    def vacuum_and_analyze(self) -> None:
        """Let the server gather statistics and write what it has, so that no run pays for another's pages."""
        if self.database_url:
            with self.connection() as connection:
                connection.execute("VACUUM ANALYZE")
                connection.execute("CHECKPOINT")
        elif self.contestant.service == "mysql":
            with self.cursor() as cursor:
                cursor.execute("SHOW TABLES")
                cursor.execute(f"ANALYZE TABLE {', '.join(name for (name,) in cursor.fetchall())}")

    @contextmanager
    def connection(self) -> Iterator[psycopg.Connection]:
        """Connect to the run's database."""
        with psycopg.connect(self.database_url, autocommit=True) as connection:
            yield connection

    @contextmanager
    def cursor(self) -> Iterator[Any]:
        """Yield a cursor on the run's database, also if it is MariaDB or SQLite."""
        url = self.environment["BENCH_DATABASE_URL"]
        if self.database_url:
            opened = self.connection()
        elif self.contestant.service == "mysql":
            opened = server.connect_mysql(url)
        else:
            opened = closing(sqlite3.connect(url.removeprefix("sqlite://"), timeout=20))
        with opened as connection, closing(connection.cursor()) as cursor:
            yield cursor


@dataclass(slots=True)
class Harness:
    """What all runs share."""

    databases: server.PostgresDatabases
    brokers: Mapping[str, str]
    folder: Path
    concurrency: int
    mariadb: server.MariaDB | None = None
    notes: list[str] = field(default_factory=list)

    def add_note(self, text: str) -> None:
        """Remember something that a reader of the numbers must know, once."""
        text = text.replace(f"{ROOT}/", "")
        if text not in self.notes:
            self.notes.append(text)
            environment.print_progress(f"  note: {text}")

    def has_service_for(self, contestant: Contestant) -> bool:
        """Say whether the service that the contestant needs is there."""
        return contestant.service in ("postgres", "sqlite", *self.brokers)

    @contextmanager
    def sandbox(self, contestant: Contestant, **changes: str) -> Iterator[Sandbox]:
        """Make a place and remove it again; `changes` go into the environment of its processes."""
        folder = Path(tempfile.mkdtemp(prefix="bench-", dir=self.folder))
        sandbox = Sandbox(
            contestant=contestant,
            environment={
                "BENCH_CONCURRENCY": str(self.concurrency),
                "BENCH_FOLDER": str(folder),
                "BENCH_NAMESPACE": f"bench_{secrets.token_hex(4)}",
                **contestant.environment,
                **changes,
            },
            folder=folder,
            concurrency=self.concurrency,
        )
        with self._with_service(sandbox):
            yield sandbox
        shutil.rmtree(folder, ignore_errors=True)

    @contextmanager
    def _with_service(self, sandbox: Sandbox) -> Iterator[None]:
        if sandbox.contestant.service == "sqlite":
            sandbox.environment["BENCH_DATABASE_URL"] = f"sqlite://{sandbox.folder / 'jobs.sqlite3'}"
            sandbox.run_client("prepare", timeout=PREPARE_TIMEOUT)
            yield
            return
        if sandbox.contestant.service == "mysql":
            with self.mariadb.temporary_database() as url:
                sandbox.environment["BENCH_DATABASE_URL"] = url
                sandbox.server_pid = self.mariadb.pid()
                sandbox.run_client("prepare", timeout=PREPARE_TIMEOUT)
                yield
            return
        if sandbox.contestant.service != "postgres":
            sandbox.environment["BENCH_BROKER_URL"] = self.brokers[sandbox.contestant.service]
            sandbox.environment["BENCH_DATABASE_URL"] = "sqlite:///nowhere"
            try:
                yield
            finally:
                with suppress(RuntimeError):
                    sandbox.run_client("clean", timeout=PREPARE_TIMEOUT)
            return
        name = self.databases.create(template=self._template_database(sandbox))
        self._use_database(sandbox, name)
        sandbox.server_pid = self.databases.pid()
        try:
            yield
        finally:
            self.databases.drop(name)

    def _template_database(self, sandbox: Sandbox) -> str:
        """Return a database with the contestant's tables, made once."""
        key = f"{sandbox.contestant.name} {sandbox.contestant.app}"
        known = self.databases.template(key)
        if known:
            return known
        name = self.databases.create()
        self._use_database(sandbox, name)
        sandbox.run_client("prepare", timeout=PREPARE_TIMEOUT)
        self.databases.save_template(name, key)
        return name

    def _use_database(self, sandbox: Sandbox, name: str) -> None:
        sandbox.database_url = self.databases.url(name)
        sandbox.environment["BENCH_DATABASE_URL"] = sandbox.database_url


def wait_at_gate(sandbox: Sandbox, timestamps: TimestampFile, running: processes.Workers, count: int) -> int:
    """Wait until so many processes have a job in hand; return how many have."""
    wait_for(lambda: timestamps.ready_processes() >= count, START_TIMEOUT, running)
    return timestamps.ready_processes()


def wait_for(condition: Callable[[], bool], seconds: float, running: processes.Workers) -> bool:
    """Wait for a condition, at most so long; return whether it came true. Raises if a worker dies."""
    deadline = time.monotonic() + seconds
    last_checked = 0.0
    while not condition():
        now = time.monotonic()
        if now > deadline:
            return False
        if now - last_checked > 1:
            running.raise_if_dead()
            last_checked = now
        time.sleep(POLL_SECONDS)
    return True
