"""Seed millions of jobs quickly, by copying template rows in SQL.

The templates are a finished and a ready job, both created through the package. Copies differ only in id,
number, due time and what a case needs, so seeding keeps working when the tables get new columns.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import psycopg

from benchmarks.harness import START_TIMEOUT, Sandbox

JOB_TABLE, ATTEMPT_TABLE = "django_backwave_job", "django_backwave_attempt"
#: Rows of one INSERT.
INSERT_BATCH_SIZE = 250_000

# Tables of one row each: a job that is due, one that succeeded, and its attempt.
CREATE_TEMPLATES_SQL = f"""
CREATE TABLE bench_ready AS SELECT * FROM {JOB_TABLE} WHERE finished_at IS NULL;
CREATE TABLE bench_finished AS SELECT * FROM {JOB_TABLE} WHERE finished_at IS NOT NULL;
CREATE TABLE bench_attempt AS SELECT * FROM {ATTEMPT_TABLE};
"""
# Unique and ascending, like real ids: the template's timestamp, a digit for the kind of copy, and n.
ID_SQL = "(left(replace({model}.id::text, '-', ''), 12) || '{kind}' || lpad(to_hex(n), 19, '0'))::uuid"
PAYLOAD_SQL = """format('{"args":[%s],"kwargs":{}}', n)"""
# Spread the jobs over the last six days, because workers prune after seven.
BACKDATE_SQL = "- (n % 518400) * interval '1 second'"


@dataclass(slots=True)
class JobSeeder:
    """Inserts copies of the template jobs into a sandbox's database."""

    sandbox: Sandbox
    ready_count: int = 0
    finished_count: int = 0
    future_count: int = 0

    def create_templates(self) -> None:
        """Write the rows that are copied."""
        self.sandbox.create_timestamps(1).open_gate()
        self.sandbox.run_client("enqueue_each", 1)
        with self.sandbox.run_workers(1, "--drain") as running:
            running.wait(START_TIMEOUT)
        self.sandbox.run_client("enqueue_each", 1)
        with self.sandbox.connection() as connection:
            connection.execute(CREATE_TEMPLATES_SQL)

    def add_ready(self, count: int, *, queue: str = "t.queue") -> None:
        """Add jobs that are due; `queue` is an expression over n."""
        changes = {"due_at": "t.due_at + n * interval '1 microsecond'", "queue": queue}
        self._copy_jobs("bench_ready", "a", self.ready_count, count, changes)
        self.ready_count += count

    def add_future(self, count: int) -> None:
        """Add jobs that are due tomorrow, at ten higher priorities."""
        changes = {"due_at": "t.due_at + interval '1 day'", "priority": "1 + n % 10"}
        self._copy_jobs("bench_ready", "b", self.future_count, count, changes)
        self.future_count += count

    def add_finished(self, count: int) -> None:
        """Add jobs that succeeded over the last six days, with their attempts."""
        first = self.finished_count
        instants = ("enqueued_at", "due_at", "started_at", "finished_at")
        self._copy_jobs(
            "bench_finished", "c", first, count, {name: f"t.{name} {BACKDATE_SQL}" for name in instants}
        )
        changes = {name: f"t.{name} {BACKDATE_SQL}" for name in ("started_at", "finished_at")}
        changes["job_id"] = ID_SQL.format(model="m", kind="c")
        self._insert(
            ATTEMPT_TABLE, "bench_attempt t CROSS JOIN bench_finished m", first, count, changes, ("id",)
        )
        self.finished_count += count

    def _copy_jobs(self, model: str, kind: str, first: int, count: int, changes: Mapping[str, str]) -> None:
        known = {"id": ID_SQL.format(model="t", kind=kind), "payload": PAYLOAD_SQL}
        self._insert(JOB_TABLE, f"{model} t", first, count, known | changes)

    def _insert(
        self,
        table: str,
        models: str,
        first: int,
        count: int,
        changes: Mapping[str, str],
        left_out: tuple[str, ...] = (),
    ) -> None:
        with self.sandbox.connection() as connection:
            names = [name for name in column_names(connection, table) if name not in left_out]
            values = ", ".join(changes.get(name, f"t.{name}") for name in names)
            for start in range(first, first + count, INSERT_BATCH_SIZE):
                end = min(start + INSERT_BATCH_SIZE, first + count) - 1
                connection.execute(
                    f"INSERT INTO {table} ({', '.join(names)}) SELECT {values} "
                    f"FROM {models} CROSS JOIN generate_series({start}, {end}) n"
                )


def column_names(connection: psycopg.Connection, table: str) -> list[str]:
    """Return the names of a table's columns."""
    rows = connection.execute(
        "SELECT column_name FROM information_schema.columns WHERE table_name = %s ORDER BY ordinal_position",
        [table],
    )
    return [name for (name,) in rows]
