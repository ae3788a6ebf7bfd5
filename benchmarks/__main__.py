"""`python -m benchmarks`: measure, and write a report to build/bench."""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pymysql

from benchmarks import environment, options, report, server
from benchmarks.contestants import ALL, BACKWAVE, Contestant
from benchmarks.measures import (
    arrival,
    arrivals,
    celery,
    connections,
    drain,
    enqueue,
    failures,
    flat,
    floors,
    forks,
    memory,
    pickup,
    request,
    runners,
    sequences,
    shards,
    sqlite,
    startup,
    steps,
)
from benchmarks.paths import ROOT
from benchmarks.processes import SOURCE
from benchmarks.site import Site

type Measure = Callable[[Site, Sequence[Contestant], argparse.Namespace], list[dict[str, Any]]]


def of_failures(site: Site, chosen: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure the chosen contestants that have a setup for failures."""
    return failures.measure(site, chosen, watch=given.watch, failures_each=given.failures_each)


def of_arrivals(site: Site, chosen: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave, pgqueuer and procrastinate, as far as they were chosen."""
    sizes = arrivals.Sizes(given.round_seconds, given.starts, given.prunable, given.rounds)
    return arrivals.measure(site, chosen, sizes)


def of_startup(site: Site, _: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    return startup.measure(site, rounds=given.startup_rounds)


def of_drain(site: Site, chosen: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure the contestants that have workers."""
    working = [one for one in chosen if one.worker]
    return drain.measure(site, working, jobs=given.jobs, rounds=given.rounds, paired=given.paired_rounds)


def of_enqueue(site: Site, chosen: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure the contestants that enqueue in a way of their own."""
    enqueuing = [one for one in chosen if one.enqueues]
    return enqueue.measure(
        site, enqueuing, singly=given.singly, bulk=given.bulk, rounds=given.rounds, paired=given.paired_rounds
    )


def of_pickup(site: Site, chosen: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure the contestants that have workers."""
    return pickup.measure(site, [one for one in chosen if one.worker], jobs=given.waits)


def of_request(site: Site, chosen: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave, and Celery if it was chosen."""
    return request.measure(site, chosen, rounds=given.requests)


def of_work(site: Site, _: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    cases = floors.work(jobs=given.work_jobs)
    return floors.measure(site, cases, rounds=given.rounds, paired=given.paired_rounds)


def of_features(site: Site, _: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    cases = floors.features(empty=given.empty_jobs, limited=given.limited_jobs, links=given.links)
    return floors.measure(site, cases, rounds=given.rounds, paired=given.paired_rounds)


def of_runners(site: Site, _: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    return runners.measure(site, empty=given.empty_jobs, jobs=given.runner_jobs, rounds=given.rounds)


def of_celery(site: Site, chosen: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave, and Celery's worker on the brokers that were chosen."""
    return celery.measure(site, chosen, tasks=given.tasks, rounds=given.rounds)


def of_forks(site: Site, chosen: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave, and Celery's worker on the brokers that were chosen."""
    return forks.measure(site, chosen, tasks=given.fork_tasks, rounds=given.rounds)


def of_steps(site: Site, _: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave and django-absurd."""
    return steps.measure(
        site,
        jobs=given.step_jobs,
        wakings=given.wakings,
        sleepers=given.sleepers,
        seconds=given.idle_seconds,
        rounds=given.rounds,
    )


def of_sequences(site: Site, _: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave and procrastinate."""
    return sequences.measure(site, jobs=given.sequence_jobs, rounds=given.rounds)


def of_arrival(site: Site, chosen: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave and pgqueuer, as far as they were chosen."""
    return arrival.measure(
        site, chosen, per_second=given.arrival_rate, seconds=given.arrival_seconds, rounds=given.rounds
    )


def of_mariadb(site: Site, _: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave, if there is a server and a driver."""
    if site.mariadb is None:
        site.note("left out, for no server was given with `--mysql-url`")
        return []
    try:
        known = site.mariadb.settings()
    except pymysql.Error as error:
        site.note(f"left out, for the server did not answer: {error}")
        return []
    if not environment.add_mysqlclient():
        site.note("left out, for mysqlclient could not be built: it needs gcc, pkg-config and libmariadb-dev")
        return []
    known |= environment.versions(["mysqlclient"])
    site.note(", ".join(f"{name} {value}" for name, value in known.items()))
    cases = floors.mariadb(empty=given.empty_jobs, jobs=given.mariadb_jobs)
    return floors.measure(site, cases, rounds=given.rounds)


def of_shards(site: Site, _: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    return shards.measure(site, backlog=given.shard_jobs, rounds=given.rounds)


def of_flat(site: Site, _: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    sizes = flat.Sizes(given.flat_jobs, given.ready, given.finished, given.future, given.seconds)
    return flat.measure(site, sizes, rounds=given.rounds)


def of_sqlite(site: Site, _: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    return sqlite.measure(site, jobs=given.sqlite_jobs, enqueued=given.sqlite_jobs // 10, rounds=given.rounds)


def of_memory(site: Site, _: Sequence[Contestant], given: argparse.Namespace) -> list[dict[str, Any]]:
    """Measure django_backwave."""
    return memory.measure(site, jobs=given.memory_jobs)


def of_connections(
    site: Site, chosen: Sequence[Contestant], given: argparse.Namespace
) -> list[dict[str, Any]]:
    """Measure django_backwave, pgqueuer and procrastinate, as far as they were chosen."""
    return connections.measure(site, chosen, jobs=given.burst)


MEASURES: Mapping[str, Measure] = {
    "failures": of_failures,
    "arrivals": of_arrivals,
    "startup": of_startup,
    "drain": of_drain,
    "enqueue": of_enqueue,
    "pickup": of_pickup,
    "request": of_request,
    "work": of_work,
    "features": of_features,
    "runners": of_runners,
    "celery": of_celery,
    "forks": of_forks,
    "steps": of_steps,
    "sequences": of_sequences,
    "arrival": of_arrival,
    "mariadb": of_mariadb,
    "shards": of_shards,
    "flat": of_flat,
    "sqlite": of_sqlite,
    "memory": of_memory,
    "connections": of_connections,
}
#: Who can take part in the measures that compare contestants; the others are about django_backwave alone.
FIELDS: Mapping[str, Sequence[Contestant]] = {
    "failures": failures.CONTESTANTS,
    "arrivals": arrivals.CONTESTANTS,
    "connections": arrivals.CONTESTANTS,
    "drain": ALL,
    "enqueue": ALL,
    "pickup": ALL,
    "request": (BACKWAVE, request.RIVAL),
    "celery": (BACKWAVE, *celery.RIVALS),
    "forks": (BACKWAVE, *celery.RIVALS),
    "arrival": arrival.CONTESTANTS,
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Do what the command line says; return the exit status."""
    given = options.parse(arguments)
    with report.alone():
        return publish_or_measure(given)


def publish_or_measure(given: argparse.Namespace) -> int:
    """Do it, while no other run does."""
    if given.publish:
        report.publish()
        return 0
    # So that a `kill` unwinds as Ctrl-C does: processes end, databases go.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    if given.source:
        os.environ[SOURCE] = str(Path(given.source).resolve())
    environment.ensure()
    with (
        server.databases(given.postgres_url) as databases,
        tempfile.TemporaryDirectory(prefix="backwave-bench-") as folder,
    ):
        site = Site(
            databases=databases,
            brokers=reachable(given),
            folder=Path(folder),
            concurrency=given.concurrency,
            mariadb=server.MariaDB(given.mysql_url) if given.mysql_url else None,
        )
        run(site, given)
    print(report.REPORT.read_text())
    return 0


def run(site: Site, given: argparse.Namespace) -> None:
    """Take all measures, and write the report after each."""
    served = {name: [one for one in wanted(name, given) if site.serves(one)] for name in given.measures}
    data = report.load() if given.add else report.nothing()
    report.know(data, facts(site, [one for one in ALL if any(one in chosen for chosen in served.values())]))
    for name in given.measures:
        environment.say(f"{name}: {options.MEASURES[name]}")
        site.notes.clear()
        if absent := [one.name for one in wanted(name, given) if not site.serves(one)]:
            site.note(f"left out, for no broker answered: {', '.join(absent)}")
        results = MEASURES[name](site, served[name], given)
        report.record(data, name, results, sizes=given.sizes[name], notes=site.notes)


def wanted(measure: str, given: argparse.Namespace) -> list[Contestant]:
    """Return who is to take part in a measure."""
    return [one for one in given.chosen if one in FIELDS[measure]] if measure in FIELDS else [BACKWAVE]


def reachable(given: argparse.Namespace) -> dict[str, str]:
    """Return the brokers that are needed, and answer."""
    needed = {one.service for measure in given.measures for one in wanted(measure, given)}
    brokers = {"rabbitmq": given.rabbitmq_url, "redis": given.redis_url}
    return {name: url for name, url in brokers.items() if name in needed and server.answers(url)}


def facts(site: Site, chosen: Sequence[Contestant]) -> dict[str, Any]:
    """Return what must be known of the machine, the server and the contestants."""
    packages = [package for contestant in chosen for package in contestant.packages]
    return {
        "machine": environment.machine(),
        "postgres": site.databases.settings(),
        "versions": {"django_backwave": environment.revision(Path(os.environ.get(SOURCE, ROOT)))}
        | environment.versions(["Django", "psycopg", *packages]),
        "contestants": [contestant.name for contestant in chosen],
    }


if __name__ == "__main__":
    sys.exit(main())
