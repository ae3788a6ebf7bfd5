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
from benchmarks.environment import say
from benchmarks.figures import number, rate, table, times
from benchmarks.measures import celery, drain, floors
from benchmarks.site import Site, wait_for

SLOTS = 4
#: The results' keys for the memory, each with its number of slots.
MEMORIES = {"megabytes_of_one": 1, "megabytes": SLOTS}
#: In the environment of a worker whose processes each run one task.
ONE_TASK_EACH = {"BENCH_TASKS_PER_CHILD": "1"}


def measure(site: Site, chosen: Sequence[Contestant], *, tasks: int, rounds: int) -> list[dict[str, Any]]:
    """Run so many tasks in each worker, so many rounds; on the brokers that are among the chosen."""
    site = replace(site, concurrency=SLOTS)
    ways = {celery.OURS: celery.WORKER, **{one.name: one for one in chosen if one in celery.RIVALS}}
    results = []
    for turn in range(rounds):
        for name, contestant in ways.items():
            recycling = replace(contestant, environment={**contestant.environment, **ONE_TASK_EACH})
            found = floors.attempt(site, floors.Case(name, recycling, tasks), counted=False)
            for key, slots in MEMORIES.items():
                found[key] = memory_after(replace(site, concurrency=slots), contestant, tasks)
            results.append({"case": name, "round": turn, **found})
            say(f"  round {turn + 1}: {name}: {rate(found.get('rate'))} tasks/s, {found['megabytes']:.0f} MB")
    return results


def memory_after(site: Site, contestant: Contestant, tasks: int) -> float:
    """Return the megabytes of a worker whose slots have run so many tasks."""
    with site.place(contestant) as place:
        stamps = place.stamps(tasks)
        place.client("fill", tasks)
        with place.workers(1) as running:
            drain.open_gate(site, place, stamps, running, 1)
            if not wait_for(stamps.all_ran, drain.PATIENCE, running):
                raise TimeoutError(f"{stamps.done()} of {tasks} tasks ran.\n{running.tail()}")
            return proportional_size(running.first().pid)


def proportional_size(pid: int) -> float:
    """Return the proportional set size of a process and its descendants, in MB."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    total = sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024
    for child in cpu.children(pid):
        with suppress(OSError):  # it has ended
            total += proportional_size(child)
    return total


def time_beside(results: Sequence[costs.Result], case: str) -> float | None:
    """Return our CPU time for a task as a multiple of a case's."""
    return costs.beside(results, celery.OURS, case, _processor)


def memory_beside(results: Sequence[costs.Result], case: str, key: str = "megabytes") -> float | None:
    """Return our memory as a multiple of a case's."""
    return costs.beside(results, celery.OURS, case, lambda result: result.get(key))


def _processor(result: costs.Result) -> float | None:
    return None if result.get("client") is None else result["client"] + (result.get("server") or 0)


def section(results: Sequence[costs.Result]) -> str:
    """Return the tables of the time and of the memory."""
    cases = dict.fromkeys(result["case"] for result in results)
    of_time = [
        (
            case,
            rate(costs.typical(results, case, "rate")),
            *(number(costs.typical(results, case, key), digits=0) for key in ("client", "server")),
            times(time_beside(results, case)),
        )
        for case in cases
    ]
    of_memory = [
        (
            case,
            *(number(costs.typical(results, case, key), digits=0) for key in MEMORIES),
            *(times(memory_beside(results, case, key)) for key in MEMORIES),
        )
        for case in cases
    ]
    time_head = ("one worker, four slots", "tasks/s", "client, µs", "server, µs", "ours, of its time")
    memory_head = ("PSS, MB", "one slot", "four slots", "ours, of its one slot", "ours, of its four slots")
    return f"{table(time_head, of_time)}\n\n{table(memory_head, of_memory)}"
