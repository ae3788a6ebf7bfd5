"""`--steps`: the cost of a step (compared with django-absurd), of waking a job, and of sleeping jobs.

Steps and wakings are drains, timed and counted as `--work` does it. The worker runs one job at a time, so
that no two jobs share a statement, and the rate is what one handler gets.

A job has 100 empty steps or `once()` blocks, so each figure has a hundredth of the job's own cost in it.

To measure waking, due jobs get their finished steps by SQL. Waking covers the claim, reading the steps,
replaying them in the handler, and recording the attempt. The baseline is an empty job without `steps=`. A job
that wakes from a sleep also records that as a step. Slow jobs are batched less, so the statement count
doesn't show how often the steps are read. An extra run takes that from the server's count of table scans.

To measure sleeping jobs, a worker runs jobs that sleep for a day, and is then sampled while idle.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from benchmarks import costs, environment
from benchmarks.contestants import Contestant
from benchmarks.environment import summarize_error
from benchmarks.figures import format_number, format_rate, format_ratio, markdown_table
from benchmarks.harness import START_TIMEOUT, Harness, wait_for
from benchmarks.measures import drain, job_overhead
from benchmarks.seeding import ATTEMPT_TABLE, JOB_TABLE

PLAIN, ATOMIC, ONCE, ABSURD = "plain step", "atomic step", "once() block", "step of django-absurd"
NO_STEPS, SHORT_JOB, LONG_JOB = "job without steps", "job of 100 steps", "job of 1,000 steps"
STEPS_BY_WAKE_CASE = {NO_STEPS: 0, SHORT_JOB: 100, LONG_JOB: 1000}
#: Steps or blocks of one job.
STEPS_PER_JOB = 100
#: Seconds for worker and server to come to rest after the last job.
COOL_DOWN_SECONDS = 2.0
STEP_SCANS_SQL = "SELECT seq_scan + idx_scan FROM pg_stat_user_tables WHERE relname = 'django_backwave_mark'"

RIVAL = Contestant(
    name="django-absurd",
    app="absurd",
    packages=("django-absurd", "absurd-sdk"),
    worker=("-m", "django", "absurd_worker", "--concurrency", "{concurrency}"),
    environment={"BENCH_APP": "django_absurd", "BENCH_STEPS": str(STEPS_PER_JOB)},
    unfinished_sql="SELECT EXISTS (SELECT 1 FROM absurd.t_default WHERE state <> 'completed')",
    tuning="a sync task; defaults",
)


def measure(
    harness: Harness, *, jobs: int, wakings: int, sleepers: int, seconds: int, rounds: int
) -> list[dict[str, Any]]:
    """In each round, drain `jobs` jobs with steps and wake `wakings` jobs. Then sample an idle worker."""
    versions = environment.package_versions(RIVAL.packages)
    harness.add_note("This run used " + " and ".join(f"{name} {value}" for name, value in versions.items()))
    kinds = {PLAIN: "steps", ATOMIC: "atomic_steps", ONCE: "once_blocks"}
    cases = [job_overhead.Case(ABSURD, RIVAL, jobs)]
    cases += [
        job_overhead.Case(name, _contestant_with_steps(kind, STEPS_PER_JOB), jobs)
        for name, kind in kinds.items()
    ]
    cases += [
        job_overhead.Case(name, _contestant_with_steps("woken" if steps else "empty", steps), wakings)
        for name, steps in STEPS_BY_WAKE_CASE.items()
    ]
    single_slot = replace(harness, concurrency=1)
    drained = job_overhead.measure(single_slot, cases, rounds=rounds)
    return [
        *(
            result if result["case"] in STEPS_BY_WAKE_CASE else scale_to_one_step(result)
            for result in drained
        ),
        *(
            try_run(harness, case.name, count_step_reads, single_slot, case)
            for case in cases
            if STEPS_BY_WAKE_CASE.get(case.name)
        ),
        *(
            {"sleepers": count}
            | try_run(harness, f"{count:,} sleepers", measure_idle_worker, harness, count, seconds)
            for count in (0, sleepers)
        ),
    ]


def _contestant_with_steps(job: str, steps: int) -> Contestant:
    return job_overhead.backwave_contestant(job, BENCH_STEPS=str(steps))


def scale_to_one_step(result: costs.Result) -> dict[str, Any]:
    """Convert a result from per-job to per-step values."""
    factors = {
        "rate": STEPS_PER_JOB,
        "client": 1 / STEPS_PER_JOB,
        "server": 1 / STEPS_PER_JOB,
        "statements": 1 / STEPS_PER_JOB,
    }
    return {**result, **{key: result[key] * by for key, by in factors.items() if result.get(key) is not None}}


def try_run(
    harness: Harness, case: str, run: Callable[..., dict[str, Any]], *arguments: Any
) -> dict[str, Any]:
    """Run once. A failure is noted, and the other runs continue."""
    environment.print_progress(f"  {case}")
    try:
        return {"case": case, **run(*arguments)}
    except Exception as error:
        harness.add_note(f"{case} failed: {summarize_error(error)}")
        return {"case": case}


def count_step_reads(harness: Harness, case: job_overhead.Case) -> dict[str, Any]:
    """Return how often the table of steps is scanned for each waking."""
    with harness.sandbox(case.contestant) as sandbox, sandbox.connection() as connection:
        sandbox.create_timestamps(case.jobs).open_gate()
        sandbox.run_client("enqueue_backlog", case.jobs)
        sandbox.vacuum_and_analyze()
        [(before,)] = connection.execute(STEP_SCANS_SQL)
        with sandbox.run_workers(1, "--drain") as running:
            running.wait(START_TIMEOUT)
        time.sleep(COOL_DOWN_SECONDS)  # the server updates its statistics after a connection closes
        [(after,)] = connection.execute(STEP_SCANS_SQL)
    return {"reads": (after - before) / case.jobs}


def measure_idle_worker(harness: Harness, sleepers: int, seconds: int) -> dict[str, Any]:
    """Return the shares of a core that an idle worker and the server take, and the leases at the end."""
    jobs = sleepers + 1  # the first does not sleep: it shows that a worker without sleepers has started
    with (
        harness.sandbox(job_overhead.backwave_contestant("sleeping")) as sandbox,
        sandbox.connection() as connection,
    ):

        def count(rows: str) -> int:
            return connection.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]

        timestamps = sandbox.create_timestamps(jobs)
        timestamps.open_gate()
        sandbox.run_client("enqueue_backlog", jobs)
        with sandbox.run_workers(1) as running:
            if not wait_for(
                lambda: timestamps.all_ran() and count(ATTEMPT_TABLE) >= jobs, drain.DRAIN_TIMEOUT, running
            ):
                raise TimeoutError(
                    f"{count(ATTEMPT_TABLE)} of {jobs} attempts have ended.\n{running.log_tail()}"
                )
            if (asleep := count(f"{JOB_TABLE} WHERE due_at > now() + interval '1 hour'")) != sleepers:
                raise RuntimeError(f"{asleep} jobs sleep.\n{running.log_tail()}")
            sandbox.vacuum_and_analyze()
            time.sleep(COOL_DOWN_SECONDS)
            before = drain.sample_usage(sandbox, running)
            time.sleep(seconds)
            running.raise_if_dead()
            client, server, _ = (
                None if then is None else (now - then) / seconds / 1e6
                for then, now in zip(before, drain.sample_usage(sandbox, running), strict=True)
            )
            return {
                "client": client,
                "server": server,
                "leases": count(f"{JOB_TABLE} WHERE lease_expires_at IS NOT NULL"),
            }


def render_section(results: Sequence[costs.Result]) -> str:
    """Return the tables of the steps, the wakings and the idle worker."""

    def row(case: str) -> tuple[str, ...]:
        return (case, format_rate(costs.case_median(results, case, "rate")), *costs.cost_cells(results, case))

    steps = [
        (*row(case), format_ratio(costs.median_ratio(results, case, ABSURD)))
        for case in (PLAIN, ATOMIC, ONCE, ABSURD)
    ]
    wakings = [
        (*row(case), format_number(costs.case_median(results, case, "reads"), digits=2))
        for case in STEPS_BY_WAKE_CASE
    ]
    idling = [
        (
            result["case"],
            *("–" if result.get(key) is None else f"{result[key]:.2%}" for key in ("client", "server")),
            format_number(result.get("leases"), digits=0),
        )
        for result in results
        if "sleepers" in result
    ]
    return "\n\n".join(
        [
            markdown_table(
                ("one handler", "per second", *costs.COST_HEADERS, "of django-absurd's CPU time"), steps
            ),
            markdown_table(("waking", "per second", *costs.COST_HEADERS, "reads of its steps"), wakings),
            markdown_table(("idle worker", "client, of a core", "server, of a core", "leases"), idling),
        ]
    )
