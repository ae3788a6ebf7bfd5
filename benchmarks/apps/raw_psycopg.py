"""The throughput baseline: a minimal loop that claims and completes rows of one table, 250 at a time.

The table has the columns that a queue needs, an attempt number as a fencing token, and no history.
`run_worker` uses psycopg directly and only records timestamps. `benchmarks.apps.raw_django` runs the same
loop on Django's cursor.
"""

from __future__ import annotations

import json
import signal
import sys
import threading
from collections.abc import Iterable, Sequence

import psycopg

from benchmarks.apps import BATCH_SIZE, database_url
from benchmarks.timestamps import record_run

#: The poll interval while the table is empty. A notification ends the wait early.
POLL_SECONDS = 1.0

CREATE_TABLE_SQL = """
CREATE TABLE bench_job (
    id bigint PRIMARY KEY GENERATED ALWAYS AS IDENTITY,
    name text NOT NULL,
    queue text NOT NULL,
    priority smallint NOT NULL DEFAULT 0,
    payload text NOT NULL,
    state smallint NOT NULL DEFAULT 1,
    due_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    attempt integer NOT NULL DEFAULT 0,
    worker text NOT NULL DEFAULT '',
    lease_expires_at timestamptz,
    finished_at timestamptz
);
CREATE INDEX bench_claim ON bench_job (queue, priority DESC, due_at, id) WHERE state = 1;
"""
# One statement, so that it is one commit.
INSERT_SQL = """
WITH made AS (INSERT INTO bench_job (name, queue, payload) VALUES ('noop', 'default', %s) RETURNING id)
SELECT pg_notify('bench_job', '') FROM made
"""
CLAIM_SQL = f"""
WITH pick AS MATERIALIZED (
    SELECT id FROM bench_job
    WHERE state = 1 AND queue = 'default' AND due_at <= statement_timestamp()
    ORDER BY priority DESC, due_at, id LIMIT {BATCH_SIZE} FOR NO KEY UPDATE SKIP LOCKED
)
UPDATE bench_job j SET state = 2, attempt = attempt + 1, worker = %s,
    lease_expires_at = clock_timestamp() + interval '60 s'
FROM pick WHERE j.id = pick.id RETURNING j.id, j.attempt, j.payload
"""
SETTLE_SQL = """
UPDATE bench_job j SET state = 3, lease_expires_at = NULL, finished_at = clock_timestamp()
FROM unnest(%s::bigint[], %s::integer[]) AS done(id, attempt) CROSS JOIN LATERAL (
    SELECT id FROM bench_job l WHERE l.id = done.id AND l.attempt = done.attempt AND l.worker = %s
    AND l.state = 2 AND l.lease_expires_at > clock_timestamp() FOR NO KEY UPDATE SKIP LOCKED
) held WHERE j.id = held.id RETURNING j.id
"""

connection: psycopg.Connection | None = None


def prepare() -> None:
    """Create the table."""
    connection.execute(CREATE_TABLE_SQL)


def connect() -> None:
    """Connect."""
    global connection
    connection = psycopg.connect(database_url(), autocommit=True)


def disconnect() -> None:
    """Disconnect."""
    connection.close()


def enqueue(number: int) -> None:
    """Insert a row and tell the workers."""
    connection.execute(INSERT_SQL, [build_payload(number)])


def enqueue_many(numbers: Sequence[int]) -> None:
    """Copy rows."""
    with (
        connection.transaction(),
        connection.cursor().copy("COPY bench_job (name, queue, payload) FROM STDIN") as copy,
    ):
        for number in numbers:
            copy.write_row(("noop", "default", build_payload(number)))


def build_payload(number: int) -> str:
    """Return a payload like those of django_backwave."""
    return json.dumps({"args": [number], "kwargs": {}})


def parse_job_number(text: str) -> int:
    """Return the number in a payload."""
    return json.loads(text)["args"][0]


def run_worker(worker: str) -> None:
    """Claim jobs, record their timestamps and mark them done, until SIGTERM."""
    stopping = stop_on_sigterm()
    running: dict[int, int] = {}
    with psycopg.connect(database_url(), autocommit=True) as conn:
        conn.execute("LISTEN bench_job")
        while not stopping.is_set():
            rows = conn.execute(CLAIM_SQL, [worker], prepare=True).fetchall()
            if not rows and not running:
                wait_for_notification(conn)
                continue
            for job_id, attempt, text in rows:
                record_run(parse_job_number(text))
                running[job_id] = attempt
            parameters = [list(running), list(running.values()), worker]
            remove_settled(running, conn.execute(SETTLE_SQL, parameters, prepare=True).fetchall())


def remove_settled(running: dict[int, int], settled: Iterable[tuple[int]]) -> None:
    """Remove the settled jobs. Rows that another worker's claim had locked stay for the next batch."""
    for (job_id,) in settled:
        del running[job_id]


def wait_for_notification(conn: psycopg.Connection) -> None:
    """Wait for a notification, but no longer than a poll."""
    for _ in conn.notifies(timeout=POLL_SECONDS, stop_after=1):
        pass


def stop_on_sigterm() -> threading.Event:
    """Return an event that SIGTERM sets."""
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    return stopping


if __name__ == "__main__":
    run_worker(sys.argv[1])
