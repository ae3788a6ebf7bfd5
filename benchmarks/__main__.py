"""`python -m benchmarks`: measure, and write a report to build/bench."""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pymysql

from benchmarks import environment, options, report, server
from benchmarks.contestants import ALL_CONTESTANTS, BACKWAVE, Contestant
from benchmarks.harness import Harness
from benchmarks.measures import (
    celery,
    connections,
    consumer,
    coroutines,
    drain,
    enqueue,
    failures,
    forks,
    job_overhead,
    large_tables,
    loops,
    low_rate_cost,
    memory,
    pickup,
    request,
    runners,
    sequences,
    shards,
    sqlite,
    startup,
    steady_latency,
    steps,
)
from benchmarks.paths import ROOT
from benchmarks.processes import use_package_from

type Measure = Callable[[Harness, Sequence[Contestant], argparse.Namespace], list[dict[str, Any]]]


def measure_failures(
    harness: Harness, chosen: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure the chosen contestants that have a setup for failures."""
    return failures.measure(harness, chosen, watch=args.watch, failures_each=args.failures_each)


def measure_low_rate_cost(
    harness: Harness, chosen: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave, pgqueuer and procrastinate, if they were chosen."""
    sizes = low_rate_cost.Sizes(args.round_seconds, args.starts, args.prunable, args.rounds)
    return low_rate_cost.measure(harness, chosen, sizes)


def measure_startup(
    harness: Harness, _: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    return startup.measure(harness, rounds=args.startup_rounds)


def measure_drain(
    harness: Harness, chosen: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure the contestants that have workers."""
    working = [one for one in chosen if one.worker]
    return drain.measure(
        harness,
        working,
        jobs=args.jobs,
        seconds=args.drain_seconds,
        rounds=args.rounds,
        paired=args.paired_rounds,
    )


def measure_enqueue(
    harness: Harness, chosen: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure the contestants that have their own enqueue code."""
    enqueuing = [one for one in chosen if one.enqueues]
    return enqueue.measure(
        harness, enqueuing, singly=args.singly, bulk=args.bulk, rounds=args.rounds, paired=args.paired_rounds
    )


def measure_pickup(
    harness: Harness, chosen: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure the contestants that have workers."""
    return pickup.measure(harness, [one for one in chosen if one.worker], jobs=args.waits)


def measure_request(
    harness: Harness, chosen: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave, and Celery if it was chosen."""
    return request.measure(harness, chosen, rounds=args.requests)


def measure_work(harness: Harness, _: Sequence[Contestant], args: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    cases = job_overhead.work_cases(jobs=args.work_jobs)
    return job_overhead.measure(harness, cases, rounds=args.rounds, paired=args.paired_rounds)


def measure_features(
    harness: Harness, _: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    cases = job_overhead.feature_cases(empty=args.empty_jobs, limited=args.limited_jobs, links=args.links)
    return job_overhead.measure(harness, cases, rounds=args.rounds, paired=args.paired_rounds)


def measure_coroutines(
    harness: Harness, chosen: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave and pgqueuer, if they were chosen."""
    return coroutines.measure(harness, chosen, jobs=args.coroutine_jobs, rounds=args.coroutine_rounds)


def measure_runners(
    harness: Harness, _: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    return runners.measure(harness, empty=args.empty_jobs, jobs=args.runner_jobs, rounds=args.rounds)


def measure_celery(
    harness: Harness, chosen: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave, and Celery's worker on the brokers that were chosen."""
    return celery.measure(harness, chosen, tasks=args.tasks, rounds=args.rounds)


def measure_forks(
    harness: Harness, chosen: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave, and Celery's worker on the brokers that were chosen."""
    return forks.measure(harness, chosen, tasks=args.fork_tasks, rounds=args.rounds)


def measure_steps(
    harness: Harness, _: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave and django-absurd."""
    return steps.measure(
        harness,
        jobs=args.step_jobs,
        wakings=args.wakings,
        sleepers=args.sleepers,
        seconds=args.idle_seconds,
        rounds=args.rounds,
    )


def measure_loops(
    harness: Harness, _: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave alone."""
    return loops.measure(harness, inserts=args.loop_inserts, rows=args.loop_rows, rounds=args.loop_rounds)


def measure_consumer(
    harness: Harness, _: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave, if there is a broker."""
    if not server.is_reachable(args.rabbitmq_url):
        harness.add_note("This was left out, because no broker answered at `--rabbitmq-url`")
        return []
    return consumer.measure(harness, args.rabbitmq_url, messages=args.messages, rounds=args.message_rounds)


def measure_sequences(
    harness: Harness, _: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave and procrastinate."""
    return sequences.measure(harness, jobs=args.sequence_jobs, rounds=args.rounds)


def measure_steady_latency(
    harness: Harness, chosen: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave and pgqueuer, if they were chosen."""
    return steady_latency.measure(
        harness, chosen, per_second=args.arrival_rate, seconds=args.arrival_seconds, rounds=args.rounds
    )


def measure_mariadb(
    harness: Harness, _: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave, if there is a server and a driver."""
    if harness.mariadb is None:
        harness.add_note("This was left out, because no server was given with `--mysql-url`")
        return []
    try:
        known = harness.mariadb.settings()
    except pymysql.Error as error:
        harness.add_note(f"This was left out, because the server did not answer: {error}")
        return []
    if not environment.install_mysqlclient():
        harness.add_note(
            "This was left out, because mysqlclient could not be built: "
            "it needs gcc, pkg-config and libmariadb-dev"
        )
        return []
    known |= environment.package_versions(["mysqlclient"])
    setup = ", ".join(f"{name} {value}" for name, value in known.items())
    harness.add_note(f"This run used MariaDB {setup}")
    cases = job_overhead.mariadb_cases(empty=args.empty_jobs, jobs=args.mariadb_jobs)
    return job_overhead.measure(harness, cases, rounds=args.rounds)


def measure_shards(
    harness: Harness, _: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    return shards.measure(harness, backlog=args.shard_jobs, rounds=args.rounds)


def measure_large_tables(
    harness: Harness, _: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    sizes = large_tables.Sizes(args.flat_jobs, args.ready, args.finished, args.future, args.seconds)
    return large_tables.measure(harness, sizes, rounds=args.rounds)


def measure_sqlite(
    harness: Harness, _: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    return sqlite.measure(harness, jobs=args.sqlite_jobs, enqueued=args.sqlite_jobs // 10, rounds=args.rounds)


def measure_memory(
    harness: Harness, _: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    return memory.measure(harness, jobs=args.memory_jobs)


def measure_connections(
    harness: Harness, chosen: Sequence[Contestant], args: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave, pgqueuer and procrastinate, if they were chosen."""
    return connections.measure(harness, chosen, jobs=args.burst)


MEASURES: Mapping[str, Measure] = {
    "failures": measure_failures,
    "arrivals": measure_low_rate_cost,
    "startup": measure_startup,
    "drain": measure_drain,
    "enqueue": measure_enqueue,
    "pickup": measure_pickup,
    "request": measure_request,
    "work": measure_work,
    "features": measure_features,
    "coroutines": measure_coroutines,
    "runners": measure_runners,
    "celery": measure_celery,
    "forks": measure_forks,
    "steps": measure_steps,
    "loops": measure_loops,
    "consumer": measure_consumer,
    "sequences": measure_sequences,
    "arrival": measure_steady_latency,
    "mariadb": measure_mariadb,
    "shards": measure_shards,
    "flat": measure_large_tables,
    "sqlite": measure_sqlite,
    "memory": measure_memory,
    "connections": measure_connections,
}
#: The contestants that each comparison supports. All other measures run only django_backwave.
CONTESTANTS_BY_MEASURE: Mapping[str, Sequence[Contestant]] = {
    "failures": failures.CONTESTANTS,
    "arrivals": low_rate_cost.CONTESTANTS,
    "connections": low_rate_cost.CONTESTANTS,
    "drain": ALL_CONTESTANTS,
    "enqueue": ALL_CONTESTANTS,
    "pickup": ALL_CONTESTANTS,
    "request": (BACKWAVE, request.RIVAL),
    "coroutines": coroutines.CONTESTANTS,
    "celery": (BACKWAVE, *celery.RIVALS),
    "forks": (BACKWAVE, *celery.RIVALS),
    "arrival": steady_latency.CONTESTANTS,
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    args = options.parse(arguments)
    with report.exclusive_lock():
        return publish_or_measure(args)


def publish_or_measure(args: argparse.Namespace) -> int:
    """Publish the last report or run the measures. The caller holds the benchmark lock."""
    if args.publish:
        report.publish()
        return 0
    # Clean up after SIGTERM as after Ctrl-C: stop the processes and drop the databases.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    environment.ensure_virtualenv()
    with (
        server.postgres_databases(args.postgres_url) as databases,
        tempfile.TemporaryDirectory(prefix="backwave-bench-") as folder,
    ):
        if args.source:
            use_package_from(Path(args.source).resolve(), Path(folder))
        harness = Harness(
            databases=databases,
            brokers=reachable_brokers(args),
            folder=Path(folder),
            concurrency=args.concurrency,
            mariadb=server.MariaDB(args.mysql_url) if args.mysql_url else None,
        )
        run_measures(harness, args)
    print(report.REPORT_FILE.read_text())
    return 0


def run_measures(harness: Harness, args: argparse.Namespace) -> None:
    """Take all measures, and write the report after each."""
    served = {
        name: [one for one in contestants_for(name, args) if harness.has_service_for(one)]
        for name in args.measures
    }
    data = report.load_results() if args.add else report.empty_results()
    report.merge_metadata(
        data,
        collect_run_metadata(
            harness,
            [one for one in ALL_CONTESTANTS if any(one in chosen for chosen in served.values())],
            Path(args.source or ROOT).resolve(),
        ),
    )
    for name in args.measures:
        environment.print_progress(f"{name}: {options.MEASURES[name]}")
        harness.notes.clear()
        if absent := [one.name for one in contestants_for(name, args) if not harness.has_service_for(one)]:
            harness.add_note(f"These queues were left out, because no broker answered: {', '.join(absent)}")
        results = MEASURES[name](harness, served[name], args)
        report.save_measure(data, name, results, sizes=args.sizes[name], notes=harness.notes)


def contestants_for(measure: str, args: argparse.Namespace) -> list[Contestant]:
    """Return the chosen contestants that a measure supports."""
    return (
        [one for one in args.chosen if one in CONTESTANTS_BY_MEASURE[measure]]
        if measure in CONTESTANTS_BY_MEASURE
        else [BACKWAVE]
    )


def reachable_brokers(args: argparse.Namespace) -> dict[str, str]:
    """Return the URLs of the required brokers that accept connections."""
    needed = {one.service for measure in args.measures for one in contestants_for(measure, args)}
    brokers = {"rabbitmq": args.rabbitmq_url, "redis": args.redis_url}
    return {name: url for name, url in brokers.items() if name in needed and server.is_reachable(url)}


def collect_run_metadata(harness: Harness, chosen: Sequence[Contestant], checkout: Path) -> dict[str, Any]:
    """Describe the machine, the database server and the contestants for the report."""
    packages = [package for contestant in chosen for package in contestant.packages]
    return {
        "machine": environment.describe_machine(),
        "postgres": harness.databases.settings(),
        "versions": {"django_backwave": environment.describe_revision(checkout)}
        | environment.package_versions(["Django", "psycopg", *packages]),
        "contestants": [contestant.name for contestant in chosen],
    }


if __name__ == "__main__":
    sys.exit(main())
