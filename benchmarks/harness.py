"""The harness gives each run a sandbox: a new database or broker namespace, workers and timestamps."""

from __future__ import annotations

import json
import secrets
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psycopg

from benchmarks import environment, processes, server
from benchmarks.contestants import DEFAULTS_ENV, ORM_JOB_ENV, Contestant
from benchmarks.paths import ROOT
from benchmarks.proxy import Proxy
from benchmarks.timestamps import JOB_COUNT_ENV, TIMESTAMPS_ENV, TimestampFile

#: Timeouts in seconds for creating tables, enqueuing a backlog, and starting workers.
PREPARE_TIMEOUT, ENQUEUE_TIMEOUT, START_TIMEOUT = 120.0, 900.0, 30.0
#: The file that collects the workers' output.
LOG_NAME = "workers.log"
#: The poll interval while waiting for a condition.
POLL_SECONDS = 0.005


@dataclass(slots=True)
class Sandbox:
    """One run's isolated database, folder and environment."""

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
        """Run an action of `benchmarks.client` in a subprocess, and return its result."""
        line = ["-m", "benchmarks.client", self.contestant.app, action, *map(str, arguments)]
        return json.loads(processes.run_python(line, {**self.environment, **changes}, timeout=timeout))

    def create_timestamps(self, jobs: int) -> TimestampFile:
        """Create a timestamp file with `jobs` slots, for the workers that start from now on."""
        path = self.folder / f"stamps-{secrets.token_hex(4)}"
        self.environment |= {TIMESTAMPS_ENV: str(path), JOB_COUNT_ENV: str(jobs)}
        return TimestampFile(path, jobs)

    @contextmanager
    def use_proxy(self, *, delay: float = 0.0) -> Iterator[Proxy]:
        """Route workers that start inside the block through a proxy. Clients still connect directly."""
        with Proxy(self.environment["BENCH_DATABASE_URL"], delay=delay) as self.proxy:
            yield self.proxy
        self.proxy = None

    @contextmanager
    def run_workers(self, count: int, *options: str) -> Iterator[processes.Workers]:
        """Run `count` workers for the duration of the block."""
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
        """Return the workers' output."""
        log = self.folder / LOG_NAME
        return log.read_text(errors="replace") if log.exists() else ""

    def vacuum_and_analyze(self) -> None:
        """Update statistics and flush dirty pages, so that earlier writes don't slow the run."""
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
    """The servers, settings and report notes that all runs share."""

    databases: server.PostgresDatabases
    brokers: Mapping[str, str]
    folder: Path
    concurrency: int
    mariadb: server.MariaDB | None = None
    notes: list[str] = field(default_factory=list)

    def add_note(self, text: str) -> None:
        """Add a sentence to the report, unless it is a duplicate."""
        text = text.replace(f"{ROOT}/", "")
        if text not in self.notes:
            self.notes.append(text)
            environment.print_progress(f"  note: {text}")

    def has_service_for(self, contestant: Contestant) -> bool:
        """Return whether the service that the contestant needs is there."""
        return contestant.service in ("postgres", "sqlite", *self.brokers)

    @contextmanager
    def sandbox(self, contestant: Contestant, **changes: str) -> Iterator[Sandbox]:
        """Yield a temporary sandbox. `changes` are added to the environment of its processes."""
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
        with self._with_service(sandbox), self._with_accounts(sandbox):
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

    @contextmanager
    def _with_accounts(self, sandbox: Sandbox) -> Iterator[None]:
        """Create the rows for the job with queries. A queue in a broker gets a database for them."""
        with ExitStack() as stack:
            if ORM_JOB_ENV in sandbox.environment:
                if sandbox.database_url is None:
                    name = self.databases.create()
                    stack.callback(self.databases.drop, name)
                    self._use_database(sandbox, name)
                    sandbox.server_pid = self.databases.pid()
                script = ["-m", "benchmarks.apps.orm_job"]
                processes.run_python(script, sandbox.environment, timeout=PREPARE_TIMEOUT)
            yield

    def _template_database(self, sandbox: Sandbox) -> str:
        """Return a database with the contestant's tables, made once."""
        key = f"{sandbox.contestant.name} {sandbox.contestant.app} {DEFAULTS_ENV in sandbox.environment}"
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
    """Wait for `count` processes to reach the start gate, and return how many did."""
    wait_for(lambda: timestamps.ready_processes() >= count, START_TIMEOUT, running)
    return timestamps.ready_processes()


def wait_for(condition: Callable[[], bool], seconds: float, running: processes.Workers) -> bool:
    """Poll a condition for up to `seconds`, and return whether it held. Raises if a worker dies."""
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
