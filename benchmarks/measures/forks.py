"""`--forks`: what the processes of Celery's tasks cost, in our worker and in Celery's own.

Both load the same small Django project and have four slots. With `worker_max_tasks_per_child=1`, empty tasks
are drained as `--drain` says, so each pays for a new process. The CPU time is that of the worker with
its children and of our database server; a broker's is not taken.

The memory is taken in runs without that setting, with four slots and with one, after the tasks have run. It
is the proportional set size of the worker and all its children, which counts a page that they share once.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks import costs, cpu
from benchmarks.contestants import Contestant
from benchmarks.environment import print_progress
from benchmarks.figures import format_number, format_rate, format_ratio, markdown_table
from benchmarks.harness import Harness, wait_for
from benchmarks.measures import celery, drain, job_overhead

SLOTS = 4
#: The result key of each memory measurement, and the concurrency that it uses.
SLOTS_BY_MEMORY_KEY = {"megabytes_of_one": 1, "megabytes": SLOTS}
#: The environment that makes a worker start a new process for each task.
ONE_TASK_EACH = {"BENCH_TASKS_PER_CHILD": "1"}


def measure(
    harness: Harness, chosen: Sequence[Contestant], *, tasks: int, rounds: int
) -> list[dict[str, Any]]:
    """In each round, measure our worker, and Celery's on the chosen brokers."""
    harness = replace(harness, concurrency=SLOTS)
    ways = {celery.BACKWAVE_CASE: celery.WORKER, **{one.name: one for one in chosen if one in celery.RIVALS}}
    results = []
    for turn in range(rounds):
        for name, contestant in ways.items():
            recycling = replace(contestant, environment={**contestant.environment, **ONE_TASK_EACH})
            found = job_overhead.try_run(harness, job_overhead.Case(name, recycling, tasks), counted=False)
            for key, slots in SLOTS_BY_MEMORY_KEY.items():
                found[key] = measure_memory(replace(harness, concurrency=slots), contestant, tasks)
            results.append({"case": name, "round": turn, **found})
            rate = format_rate(found.get("rate"))
            print_progress(f"  round {turn + 1}: {name}: {rate} tasks/s, {found['megabytes']:.0f} MB")
    return results


def measure_memory(harness: Harness, contestant: Contestant, tasks: int) -> float:
    """Return a worker's memory in MB after it has run `tasks` tasks."""
    with harness.sandbox(contestant) as sandbox:
        timestamps = sandbox.create_timestamps(tasks)
        sandbox.run_client("enqueue_backlog", tasks)
        with sandbox.run_workers(1) as running:
            drain.open_gate(harness, sandbox, timestamps, running, 1)
            if not wait_for(timestamps.all_ran, drain.DRAIN_TIMEOUT, running):
                raise TimeoutError(f"{timestamps.run_count()} of {tasks} tasks ran.\n{running.log_tail()}")
            return proportional_set_size(running.first().pid)


def proportional_set_size(pid: int) -> float:
    """Return the proportional set size of a process and its descendants, in MB."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    total = sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024
    for child in cpu.child_pids(pid):
        with suppress(OSError):  # it has ended
            total += proportional_set_size(child)
    return total


def cpu_ratio_to(results: Sequence[costs.Result], case: str) -> float | None:
    """Return our CPU time for a task as a multiple of a case's."""
    return costs.median_ratio(results, celery.BACKWAVE_CASE, case, _total_cpu_time)


def memory_ratio_to(results: Sequence[costs.Result], case: str, key: str = "megabytes") -> float | None:
    """Return our memory as a multiple of a case's."""
    return costs.median_ratio(results, celery.BACKWAVE_CASE, case, lambda result: result.get(key))


def _total_cpu_time(result: costs.Result) -> float | None:
    return None if result.get("client") is None else result["client"] + (result.get("server") or 0)


def render_section(results: Sequence[costs.Result]) -> str:
    """Return the tables of the time and of the memory."""
    cases = dict.fromkeys(result["case"] for result in results)
    time_rows = [
        (
            case,
            format_rate(costs.case_median(results, case, "rate")),
            *(format_number(costs.case_median(results, case, key), digits=0) for key in ("client", "server")),
            format_ratio(cpu_ratio_to(results, case)),
        )
        for case in cases
    ]
    memory_rows = [
        (
            case,
            *(format_number(costs.case_median(results, case, key), digits=0) for key in SLOTS_BY_MEMORY_KEY),
            *(format_ratio(memory_ratio_to(results, case, key)) for key in SLOTS_BY_MEMORY_KEY),
        )
        for case in cases
    ]
    time_head = ("one worker, four slots", "tasks/s", "client, µs", "server, µs", "ours, of its time")
    memory_head = ("PSS, MB", "one slot", "four slots", "ours, of its one slot", "ours, of its four slots")
    return f"{markdown_table(time_head, time_rows)}\n\n{markdown_table(memory_head, memory_rows)}"
