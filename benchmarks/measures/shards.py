"""`--shards`: what a job costs over its whole life, without the setting SHARDS and with 1, 4 and 16 shards.

The shards are databases of one server. Each gets the same backlog, so that each worker has full batches
however many there are. A job's cost is the sum of three phases, each divided by its own jobs:

- Enqueue: one client puts each job into a transaction of its own, in one shard after another. Half as many
  as one shard has are timed in each case; the rest of the backlog went in before, and is not timed.
- Run and record: a supervisor starts a worker for each shard, and each finds one job; the others are locked.
  Then one shard after another is unlocked and drained, so that no worker waits for a core: it would hold
  its jobs longer, and write more. What all take when idle is subtracted from that span, and shown apart.
- Prune: `backwave_prune`. Its time counts as the workers', which do the same by themselves.

No start of a process is timed. Connections, memory and idle time are taken after the drain.
Rows are those inserted, updated or deleted, from the first enqueue to the last prune.
Left out are vacuum, which is off for these tables, and the full pages that follow a checkpoint in the WAL.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from psycopg import Connection

from benchmarks import costs, cpu, processes
from benchmarks.contestants import BACKWAVE, BACKWAVE_UNFINISHED_SQL
from benchmarks.figures import format_number, format_ratio, markdown_table
from benchmarks.harness import ENQUEUE_TIMEOUT, Harness, Sandbox, wait_for
from benchmarks.measures import drain
from benchmarks.measures.steps import try_run
from benchmarks.seeding import ATTEMPT_TABLE, JOB_TABLE
from benchmarks.timestamps import TimestampFile

ONE_SHARD = "1 shard"
CASES = {"no SHARDS": 0, ONE_SHARD: 1, "4 shards": 4, "16 shards": 16}
#: How long idle workers are sampled, and how long the server needs to update its statistics.
IDLE_SECONDS, STATS_DELAY = 2.0, 0.5
#: Inputs of the estimates: jobs per second, one server's capacity, and the target load of a core.
#: The rates need about as many shards as are measured, because the design doesn't suit hundreds.
RATES, SERVER_CORES, WAL_MB_PER_SECOND, CORE_LOAD = (10_000, 100_000), 8, 100, 0.5

LOCK_BACKLOG_SQL = (
    f"BEGIN; SELECT FROM {JOB_TABLE} WHERE id > (SELECT id FROM {JOB_TABLE} ORDER BY id LIMIT 1) FOR UPDATE"
)
UNLOCK_BACKLOG_SQL = "NOTIFY django_backwave, 'default'; COMMIT"
WAL_BYTES_SQL = "SELECT pg_current_wal_insert_lsn() - '0/0'"
ROWS_WRITTEN_SQL = "SELECT sum(n_tup_ins + n_tup_upd + n_tup_del) FROM pg_stat_user_tables"
OTHER_CONNECTIONS_SQL = """SELECT count(*) - 1 FROM pg_stat_activity
WHERE datname = current_database() AND backend_type = 'client backend'"""


def measure(harness: Harness, *, backlog: int, rounds: int) -> list[dict[str, Any]]:
    """Measure every case in each round, with `backlog` jobs in each shard."""
    return [
        {"round": turn} | try_run(harness, case, measure_lifecycle, harness, shards, backlog)
        for turn in range(rounds)
        for case, shards in CASES.items()
    ]


def measure_lifecycle(harness: Harness, shards: int, backlog: int) -> dict[str, Any]:
    """Enqueue, run and prune; return the figures for each job and each shard, and those of the phases."""
    count = max(shards, 1)
    jobs = backlog * count
    with ExitStack() as stack:
        sandboxes = [stack.enter_context(harness.sandbox(BACKWAVE)) for _ in range(count)]
        connections = [stack.enter_context(each.connection()) for each in sandboxes]
        sandbox = sandboxes[0]
        if shards:
            sandbox.environment["BENCH_SHARDS"] = " ".join(each.database_url for each in sandboxes)
        if sandbox.server_pid:
            sandbox.environment[cpu.SERVER_PID_ENV] = str(sandbox.server_pid)
        for connection in connections:
            for name in (JOB_TABLE, ATTEMPT_TABLE):
                connection.execute(f"ALTER TABLE {name} SET (autovacuum_enabled = false)")
        connections[0].execute("CHECKPOINT")  # avoids a checkpoint during the run
        enqueue = run_shards_client(sandbox, "enqueue", backlog, math.ceil(backlog / 2 / count))
        for connection in connections:
            connection.execute(f"ANALYZE {JOB_TABLE}")
            connection.execute(LOCK_BACKLOG_SQL)
        run, idle_usage = drain_shards(sandbox, connections, jobs)
        prune = run_shards_client(sandbox, "prune", jobs)
        time.sleep(STATS_DELAY)
        phases = {"enqueue": enqueue, "run": run, "prune": prune}
        return idle_usage | {
            "client": enqueue["client"],
            "workers": run["client"] + prune["client"],
            "server": sum(phase["server"] for phase in phases.values()) if sandbox.server_pid else None,
            "wal": sum(phase["wal"] for phase in phases.values()),
            "rows": sum_over_shards(connections, ROWS_WRITTEN_SQL) / jobs,
            "phases": phases,
        }


def run_shards_client(sandbox: Sandbox, action: str, *sizes: int) -> dict[str, Any]:
    """Do an action of `benchmarks.apps.shards_client`; return what it cost for each job."""
    line = ["-m", "benchmarks.apps.shards_client", action, *map(str, sizes)]
    return json.loads(processes.run_python(line, sandbox.environment, timeout=ENQUEUE_TIMEOUT))


def drain_shards(
    sandbox: Sandbox, connections: Sequence[Connection], jobs: int
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Drain all shards; return the cost for each job, and what each shard's worker takes when idle."""
    timestamps, count = sandbox.create_timestamps(jobs), len(connections)
    shard_options = ("--shard", "all") if "BENCH_SHARDS" in sandbox.environment else ()
    with sandbox.run_workers(1, "--processes", "1", *shard_options) as running:
        # `drain.wait_for_workers` would continue without late workers, whose startup would then be timed.
        if not wait_for(lambda: timestamps.ready_processes() >= count, drain.DRAIN_TIMEOUT, running):
            raise TimeoutError(
                f"{timestamps.ready_processes()} of {count} workers took a job.\n{running.log_tail()}"
            )
        timestamps.open_gate()
        time.sleep(STATS_DELAY)
        wal, before, began = (
            sum_over_shards(connections[:1], WAL_BYTES_SQL),
            drain.sample_usage(sandbox, running),
            time.monotonic(),
        )
        for turn, connection in enumerate(connections, 1):
            connection.execute(UNLOCK_BACKLOG_SQL)
            last = count + turn * (jobs // count - 1)  # each shard's first job has run
            if not wait_for(partial(is_drained, connection, timestamps, last), drain.DRAIN_TIMEOUT, running):
                unfinished = sum_over_shards([connection], BACKWAVE_UNFINISHED_SQL)
                left = f"{timestamps.run_count()} of {last} ran, {unfinished} are unfinished"
                raise TimeoutError(f"Shard {turn} was not drained: {left}.\n{running.log_tail()}")
        after, seconds = drain.sample_usage(sandbox, running), time.monotonic() - began
        wal = sum_over_shards(connections[:1], WAL_BYTES_SQL) - wal
        time.sleep(STATS_DELAY)
        before_idle = drain.sample_usage(sandbox, running)
        time.sleep(IDLE_SECONDS)
        busy, idle = (
            cpu_time_between(before, after),
            cpu_time_between(before_idle, drain.sample_usage(sandbox, running)),
        )
        run = {key: (busy[key] - idle[key] / IDLE_SECONDS * seconds) / jobs for key in busy}
        supervisor = running.first().pid
        return run | {"wal": wal / jobs}, {
            "idle": idle["client"] / 1e6 / IDLE_SECONDS / count * 100,
            "connections": sum_over_shards(connections, OTHER_CONNECTIONS_SQL) / count,
            "memory": sum(proportional_set_size(pid) for pid in cpu.child_pids(supervisor)) / count,
        }


def is_drained(connection: Connection, timestamps: TimestampFile, runs: int) -> bool:
    """Return whether `runs` handlers have run, and the shard has no unfinished job."""
    return timestamps.run_count() >= runs and not sum_over_shards([connection], BACKWAVE_UNFINISHED_SQL)


def cpu_time_between(before: Sequence[float | None], after: Sequence[float | None]) -> dict[str, float]:
    """Return the CPU µs of the workers and, if known, the server between two usage samples."""
    pairs = zip(("client", "server"), before, after, strict=False)
    return {key: now - then for key, then, now in pairs if then is not None}


def sum_over_shards(connections: Sequence[Connection], query: str) -> int:
    """Run a query on each connection, and return the sum of the results."""
    return sum(int(connection.execute(query).fetchone()[0]) for connection in connections)


def proportional_set_size(pid: int) -> float:
    """Return a process's memory in MB, counting shared pages proportionally."""
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("\nPss:")[2].split()[0]) / 1024


def total_cpu_time(result: costs.Result) -> float | None:
    """Return the CPU time of client, workers and server together; None unless all are known."""
    others = costs.total_cpu_time(result)
    return None if others is None else others + result["workers"]


def estimate_resources(rate: int, job: costs.Result) -> dict[str, float]:
    """Estimate the resources for `rate` jobs per second, from the measured cost of one job."""
    megabytes, server, workers = (rate * job[key] / 1e6 for key in ("wal", "server", "workers"))
    shards = math.ceil(max(server / (SERVER_CORES * CORE_LOAD), megabytes / WAL_MB_PER_SECOND))
    each = math.ceil(workers / CORE_LOAD / shards)  # a worker process uses one core
    return {
        "WAL, MB/s": megabytes,
        "rows/s": rate * job["rows"],
        "busy database cores": server,
        "busy worker cores": workers,
        "shards": shards,
        "workers' connections": shards * each * math.ceil(job["connections"]),
    }


def render_estimates(results: Sequence[costs.Result]) -> str:
    """Render the estimates and their assumptions, or "" if the one-shard results are incomplete."""
    job = {
        key: costs.case_median(results, ONE_SHARD, key)
        for key in ("wal", "rows", "server", "workers", "connections")
    }
    if None in job.values():
        return ""
    found = {rate: estimate_resources(rate, job) for rate in RATES}
    rows = [
        (
            f"{rate:,}",
            *(format_number(value, digits=1 if "cores" in name else 0) for name, value in each.items()),
        )
        for rate, each in found.items()
    ]
    return (
        "**Arithmetic, not measured:** the figures of one shard, multiplied.\n"
        f"It assumes that a shard's server takes {SERVER_CORES} cores at {CORE_LOAD:.0%} load or "
        f"{WAL_MB_PER_SECOND} MB of WAL per second, whichever comes first, "
        f"and that a worker process has one core at {CORE_LOAD:.0%} load.\n"
        "Your handlers' work and connections, the enqueuing clients, vacuum and checkpoints come on top.\n\n"
        + markdown_table(("jobs/s", *found[RATES[0]]), rows)
    )


def render_section(results: Sequence[costs.Result]) -> str:
    """Render the tables of measurements and estimates."""

    def row(label: str, key: str, digits: int = 0) -> tuple[str, ...]:
        return (
            label,
            *(format_number(costs.case_median(results, case, key), digits=digits) for case in CASES),
        )

    def ratios(label: str, figure: costs.Metric) -> tuple[str, ...]:
        return (
            f"{label}, of one shard's",
            *(format_ratio(costs.median_ratio(results, c, ONE_SHARD, figure)) for c in CASES),
        )

    rows = [
        row("a job: enqueuing client, µs", "client"),
        row("a job: workers, µs", "workers"),
        row("a job: server, µs", "server"),
        row("a job: WAL, bytes", "wal"),
        row("a job: rows written", "rows", 2),
        ratios("all CPU time", total_cpu_time),
        *(ratios(f"time of the {k}", lambda one, k=k: one.get(k)) for k in ("client", "workers", "server")),
        ratios("WAL", lambda one: one.get("wal")),
        row("a shard: connections", "connections", 1),
        row("a shard: its worker's memory (PSS), MB", "memory"),
        row("a shard: its idle worker, % of a core", "idle", 1),
    ]
    return "\n\n".join(filter(None, [markdown_table(("measured", *CASES), rows), render_estimates(results)]))
