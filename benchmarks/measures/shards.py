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
from benchmarks.contestants import BACKWAVE, BACKWAVE_UNFINISHED
from benchmarks.figures import number, table, times
from benchmarks.measures import drain
from benchmarks.measures.steps import attempt
from benchmarks.rows import ATTEMPT, JOB
from benchmarks.site import FILL, Place, Site, wait_for
from benchmarks.stamps import Stamps

ONE = "1 shard"
CASES = {"no SHARDS": 0, ONE: 1, "4 shards": 4, "16 shards": 16}
#: Seconds for which the idle workers are watched, and for the server to add up a closed connection's counts.
IDLE, CALM = 2.0, 0.5
#: For the arithmetic: jobs a second; a server's cores and MB of WAL a second; the load of any core.
RATES, CORES, MEGABYTES, LOAD = (10_000, 100_000, 1_000_000), 8, 100, 0.5

HIDE = f"BEGIN; SELECT FROM {JOB} WHERE id > (SELECT id FROM {JOB} ORDER BY id LIMIT 1) FOR UPDATE"
SHOW = "NOTIFY django_backwave, 'default'; COMMIT"
WAL = "SELECT pg_current_wal_insert_lsn() - '0/0'"
ROWS = "SELECT sum(n_tup_ins + n_tup_upd + n_tup_del) FROM pg_stat_user_tables"
OTHERS = """SELECT count(*) - 1 FROM pg_stat_activity
WHERE datname = current_database() AND backend_type = 'client backend'"""


def measure(site: Site, *, backlog: int, rounds: int) -> list[dict[str, Any]]:
    """Take the cases in turn, so many rounds, with a `backlog` in each shard."""
    return [
        {"round": turn} | attempt(site, case, life, site, shards, backlog)
        for turn in range(rounds)
        for case, shards in CASES.items()
    ]


def life(site: Site, shards: int, backlog: int) -> dict[str, Any]:
    """Enqueue, run and prune; return the figures for each job and each shard, and those of the phases."""
    count = max(shards, 1)
    jobs = backlog * count
    with ExitStack() as stack:
        places = [stack.enter_context(site.place(BACKWAVE)) for _ in range(count)]
        links = [stack.enter_context(each.connection()) for each in places]
        place = places[0]
        if shards:
            place.environment["BENCH_SHARDS"] = " ".join(each.database for each in places)
        if place.server:
            place.environment[cpu.SERVER] = str(place.server)
        for link in links:
            for name in (JOB, ATTEMPT):
                link.execute(f"ALTER TABLE {name} SET (autovacuum_enabled = false)")
        links[0].execute("CHECKPOINT")  # so that none falls into the run
        enqueue = client(place, "enqueue", backlog, math.ceil(backlog / 2 / count))
        for link in links:
            link.execute(f"ANALYZE {JOB}")
            link.execute(HIDE)
        run, resting = work(place, links, jobs)
        prune = client(place, "prune", jobs)
        time.sleep(CALM)
        phases = {"enqueue": enqueue, "run": run, "prune": prune}
        return resting | {
            "client": enqueue["client"],
            "workers": run["client"] + prune["client"],
            "server": sum(phase["server"] for phase in phases.values()) if place.server else None,
            "wal": sum(phase["wal"] for phase in phases.values()),
            "rows": total(links, ROWS) / jobs,
            "phases": phases,
        }


def client(place: Place, action: str, *sizes: int) -> dict[str, Any]:
    """Do an action of `benchmarks.apps.shards`; return what it cost for each job."""
    line = ["-m", "benchmarks.apps.shards", action, *map(str, sizes)]
    return json.loads(processes.run(line, place.environment, timeout=FILL))


def work(place: Place, links: Sequence[Connection], jobs: int) -> tuple[dict[str, Any], dict[str, Any]]:
    """Drain all shards; return the cost for each job, and what each shard's worker takes when idle."""
    stamps, count = place.stamps(jobs), len(links)
    everywhere = ("--shard", "all") if "BENCH_SHARDS" in place.environment else ()
    with place.workers(1, "--processes", "1", *everywhere) as running:
        # Not `drain.gather`, which goes on without those that are late: their start would be in the time.
        if not wait_for(lambda: stamps.arrived() >= count, drain.PATIENCE, running):
            raise TimeoutError(f"{stamps.arrived()} of {count} workers took a job.\n{running.tail()}")
        stamps.open()
        time.sleep(CALM)
        wal, before, began = total(links[:1], WAL), drain.spent(place, running), time.monotonic()
        for turn, link in enumerate(links, 1):
            link.execute(SHOW)
            last = count + turn * (jobs // count - 1)  # each shard's first job has run
            if not wait_for(partial(is_drained, link, stamps, last), drain.PATIENCE, running):
                left = f"{stamps.done()} of {last} ran, {total([link], BACKWAVE_UNFINISHED)} are unfinished"
                raise TimeoutError(f"Shard {turn} was not drained: {left}.\n{running.tail()}")
        after, seconds = drain.spent(place, running), time.monotonic() - began
        wal = total(links[:1], WAL) - wal
        time.sleep(CALM)
        calm = drain.spent(place, running)
        time.sleep(IDLE)
        busy, idle = between(before, after), between(calm, drain.spent(place, running))
        run = {key: (busy[key] - idle[key] / IDLE * seconds) / jobs for key in busy}
        supervisor = running.first().pid
        return run | {"wal": wal / jobs}, {
            "idle": idle["client"] / 1e6 / IDLE / count * 100,
            "connections": total(links, OTHERS) / count,
            "memory": sum(pss(pid) for pid in cpu.children(supervisor)) / count,
        }


def is_drained(link: Connection, stamps: Stamps, runs: int) -> bool:
    """Say whether so many handlers have run, and a shard has recorded all of its jobs."""
    return stamps.done() >= runs and not total([link], BACKWAVE_UNFINISHED)


def between(before: Sequence[float | None], after: Sequence[float | None]) -> dict[str, float]:
    """Return the µs between two answers of `drain.spent`: the workers', and the server's if it is known."""
    pairs = zip(("client", "server"), before, after, strict=False)
    return {key: now - then for key, then, now in pairs if then is not None}


def total(links: Sequence[Connection], query: str) -> int:
    """Return the sum of what the databases answer."""
    return sum(int(link.execute(query).fetchone()[0]) for link in links)


def pss(pid: int) -> float:
    """Return the memory of a process in MB, of each shared page its share."""
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("\nPss:")[2].split()[0]) / 1024


def processor(result: costs.Result) -> float | None:
    """Return the CPU time of client, workers and server together; None unless all are known."""
    others = costs.processor(result)
    return None if others is None else others + result["workers"]


def needs(rate: int, job: costs.Result) -> dict[str, float]:
    """Return what so many jobs a second need, if each costs what `job` does."""
    megabytes, server, workers = (rate * job[key] / 1e6 for key in ("wal", "server", "workers"))
    shards = math.ceil(max(server / (CORES * LOAD), megabytes / MEGABYTES))
    each = math.ceil(workers / LOAD / shards)  # a worker process uses one core
    return {
        "WAL, MB/s": megabytes,
        "rows/s": rate * job["rows"],
        "busy database cores": server,
        "busy worker cores": workers,
        "shards": shards,
        "workers' connections": shards * each * math.ceil(job["connections"]),
    }


def arithmetic(results: Sequence[costs.Result]) -> str:
    """Return the needs of each rate with their assumptions; nothing without all figures of one shard."""
    job = {
        key: costs.typical(results, ONE, key) for key in ("wal", "rows", "server", "workers", "connections")
    }
    if None in job.values():
        return ""
    found = {rate: needs(rate, job) for rate in RATES}
    rows = [
        (f"{rate:,}", *(number(value, digits=1 if "cores" in name else 0) for name, value in each.items()))
        for rate, each in found.items()
    ]
    return (
        "**Arithmetic, not measured:** the figures of one shard, multiplied.\n"
        f"It assumes that a shard's server takes {CORES} cores at {LOAD:.0%} load or {MEGABYTES} MB of WAL a "
        f"second, whichever comes first, and that a worker process has one core at {LOAD:.0%} load.\n"
        "Your handlers' work and connections, the enqueuing clients, vacuum and checkpoints come on top.\n\n"
        + table(("jobs a second", *found[RATES[0]]), rows)
    )


def section(results: Sequence[costs.Result]) -> str:
    """Return the table of what was measured, and that of the arithmetic."""

    def row(label: str, key: str, digits: int = 0) -> tuple[str, ...]:
        return (label, *(number(costs.typical(results, case, key), digits=digits) for case in CASES))

    def ratios(label: str, figure: costs.Figure) -> tuple[str, ...]:
        return (f"{label}, of one shard's", *(times(costs.beside(results, c, ONE, figure)) for c in CASES))

    rows = [
        row("a job: enqueuing client, µs", "client"),
        row("a job: workers, µs", "workers"),
        row("a job: server, µs", "server"),
        row("a job: WAL, bytes", "wal"),
        row("a job: rows written", "rows", 2),
        ratios("all CPU time", processor),
        *(ratios(f"time of the {k}", lambda one, k=k: one.get(k)) for k in ("client", "workers", "server")),
        ratios("WAL", lambda one: one.get("wal")),
        row("a shard: connections", "connections", 1),
        row("a shard: its worker's memory (PSS), MB", "memory"),
        row("a shard: its idle worker, % of a core", "idle", 1),
    ]
    return "\n\n".join(filter(None, [table(("measured", *CASES), rows), arithmetic(results)]))
