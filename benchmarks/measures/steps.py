"""`--steps`: what a step costs, beside one of django-absurd; what a waking costs; and what sleepers cost.

Steps and wakings are drains, timed and counted as `--work` does it. The worker runs one job at a time, so
that no two jobs share a statement, and the rate is what one handler gets.

A job has 100 empty steps or `once()` blocks, so each figure has a hundredth of the job's own cost in it.

For the wakings, the server itself writes the finished steps of jobs that are due.
A waking is the claim, the read of the steps, the handler's way past them, and the record of the attempt.
Its floor is an empty job without `steps=`. A job that wakes from a sleep also records that as a step.
Slow jobs share fewer claims and records, so the statements do not tell how often the steps are read.
One more run asks the server how often it has scanned their table, which each such query does.

For the sleepers, a worker runs jobs that sleep for a day. Then it is watched while it has nothing to do.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from benchmarks import costs, environment
from benchmarks.contestants import Contestant
from benchmarks.environment import briefly
from benchmarks.figures import number, rate, table, times
from benchmarks.measures import drain, floors
from benchmarks.rows import ATTEMPT, JOB
from benchmarks.site import START, Site, wait_for

PLAIN, ATOMIC, ONCE, ABSURD = "plain step", "atomic step", "once() block", "step of django-absurd"
NO_STEPS, SHORT, LONG = "job without steps", "job of 100 steps", "job of 1,000 steps"
WAKINGS = {NO_STEPS: 0, SHORT: 100, LONG: 1000}
#: Steps or blocks of one job.
EACH = 100
#: Seconds for worker and server to come to rest after the last job.
CALM = 2.0
SCANS = "SELECT seq_scan + idx_scan FROM pg_stat_user_tables WHERE relname = 'django_backwave_mark'"

RIVAL = Contestant(
    name="django-absurd",
    app="absurd",
    packages=("django-absurd", "absurd-sdk"),
    worker=("-m", "django", "absurd_worker", "--concurrency", "{concurrency}"),
    environment={"BENCH_APP": "django_absurd", "BENCH_STEPS": str(EACH)},
    unfinished="SELECT EXISTS (SELECT 1 FROM absurd.t_default WHERE state <> 'completed')",
    tuned="a sync task; defaults",
)


def measure(
    site: Site, *, jobs: int, wakings: int, sleepers: int, seconds: int, rounds: int
) -> list[dict[str, Any]]:
    """Drain so many `jobs` with steps and wake so many, in each round; then watch an idle worker."""
    site.note(", ".join(f"{name} {value}" for name, value in environment.versions(RIVAL.packages).items()))
    kinds = {PLAIN: "steps", ATOMIC: "atomic_steps", ONCE: "onces"}
    cases = [floors.Case(ABSURD, RIVAL, jobs)]
    cases += [floors.Case(name, _worker(kind, EACH), jobs) for name, kind in kinds.items()]
    cases += [
        floors.Case(name, _worker("woken" if steps else "empty", steps), wakings)
        for name, steps in WAKINGS.items()
    ]
    alone = replace(site, concurrency=1)
    drained = floors.measure(alone, cases, rounds=rounds)
    return [
        *(result if result["case"] in WAKINGS else for_each_step(result) for result in drained),
        *(attempt(site, case.name, reads, alone, case) for case in cases if WAKINGS.get(case.name)),
        *(
            {"sleepers": count} | attempt(site, f"{count:,} sleepers", idle, site, count, seconds)
            for count in (0, sleepers)
        ),
    ]


def _worker(job: str, steps: int) -> Contestant:
    return floors.worker(job, BENCH_STEPS=str(steps))


def for_each_step(result: costs.Result) -> dict[str, Any]:
    """Return a result for each job as one for each step."""
    factors = {"rate": EACH, "client": 1 / EACH, "server": 1 / EACH, "statements": 1 / EACH}
    return {**result, **{key: result[key] * by for key, by in factors.items() if result.get(key) is not None}}


def attempt(site: Site, case: str, run: Callable[..., dict[str, Any]], *arguments: Any) -> dict[str, Any]:
    """Do one run; one that fails is noted, and stops none of the others."""
    environment.say(f"  {case}")
    try:
        return {"case": case, **run(*arguments)}
    except Exception as error:
        site.note(f"{case} failed: {briefly(error)}")
        return {"case": case}


def reads(site: Site, case: floors.Case) -> dict[str, Any]:
    """Return how often the table of steps is scanned for each waking."""
    with site.place(case.contestant) as place, place.connection() as connection:
        place.stamps(case.jobs).open()
        place.client("fill", case.jobs)
        place.settle_down()
        [(before,)] = connection.execute(SCANS)
        with place.workers(1, "--drain") as running:
            running.wait(START)
        time.sleep(CALM)  # the server adds a connection's counts when that has ended
        [(after,)] = connection.execute(SCANS)
    return {"reads": (after - before) / case.jobs}


def idle(site: Site, sleepers: int, seconds: int) -> dict[str, Any]:
    """Return the shares of a core that an idle worker and the server take, and the leases at the end."""
    jobs = sleepers + 1  # the first does not sleep: it shows that a worker without sleepers has started
    with site.place(floors.worker("sleeping")) as place, place.connection() as connection:

        def count(rows: str) -> int:
            return connection.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]

        stamps = place.stamps(jobs)
        stamps.open()
        place.client("fill", jobs)
        with place.workers(1) as running:
            if not wait_for(lambda: stamps.all_ran() and count(ATTEMPT) >= jobs, drain.PATIENCE, running):
                raise TimeoutError(f"{count(ATTEMPT)} of {jobs} attempts have ended.\n{running.tail()}")
            if (asleep := count(f"{JOB} WHERE due_at > now() + interval '1 hour'")) != sleepers:
                raise RuntimeError(f"{asleep} jobs sleep.\n{running.tail()}")
            place.settle_down()
            time.sleep(CALM)
            before = drain.spent(place, running)
            time.sleep(seconds)
            running.raise_if_dead()
            client, server, _ = (
                None if then is None else (now - then) / seconds / 1e6
                for then, now in zip(before, drain.spent(place, running), strict=True)
            )
            return {
                "client": client,
                "server": server,
                "leases": count(f"{JOB} WHERE lease_expires_at IS NOT NULL"),
            }


def most_sleepers(results: Sequence[costs.Result]) -> costs.Result:
    """Return the idle worker with sleepers; nothing if there was none."""
    return next((result for result in results if result.get("sleepers")), {})


def section(results: Sequence[costs.Result]) -> str:
    """Return the tables of the steps, the wakings and the idle worker."""

    def row(case: str) -> tuple[str, ...]:
        return (case, rate(costs.typical(results, case, "rate")), *costs.cells(results, case))

    steps = [
        (*row(case), times(costs.beside(results, case, ABSURD))) for case in (PLAIN, ATOMIC, ONCE, ABSURD)
    ]
    wakings = [(*row(case), number(costs.typical(results, case, "reads"), digits=2)) for case in WAKINGS]
    idling = [
        (
            result["case"],
            *("–" if result.get(key) is None else f"{result[key]:.2%}" for key in ("client", "server")),
            number(result.get("leases"), digits=0),
        )
        for result in results
        if "sleepers" in result
    ]
    return "\n\n".join(
        [
            table(("one handler", "in a second", *costs.HEAD, "of django-absurd's CPU time"), steps),
            table(("waking", "in a second", *costs.HEAD, "reads of its steps"), wakings),
            table(("idle worker", "client, of a core", "server, of a core", "leases"), idling),
        ]
    )
