"""The client of `--request`, a process: `python -m benchmarks.apps.request ROUNDS` prints JSON."""

from __future__ import annotations

import itertools
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from django.db import connection, transaction

from benchmarks import cpu
from benchmarks.apps import celery_jobs, database_url, orm
from benchmarks.calls import AFTER, CELERY, DELAY, EXPIRES, NEW_KEY, OLD_KEY, ORM, PLAIN, TAGS
from benchmarks.project.workloads import empty, keyed
from benchmarks.proxy import HOST, Proxy

type Call = Callable[[], object]

#: Calls in one transaction.
CALLS = 50

numbers = itertools.count()


def with_old_key(number: int) -> Call:
    """Take a key, and return the call that finds it taken."""
    keyed.enqueue(number)
    return partial(keyed.enqueue, number)


def with_parent(number: int) -> Call:
    """Enqueue a parent, and return the call that enqueues its child."""
    parent = empty.enqueue(number)
    return lambda: empty.using(after=[parent]).enqueue(number)


#: For each case: what makes one call ready, which is not measured, and returns it.
CASES: dict[str, Callable[[int], Call]] = {
    ORM: lambda number: partial(orm.enqueue, number),
    PLAIN: lambda number: partial(empty.enqueue, number),
    TAGS: lambda number: lambda: empty.using(tags=[("customer", str(number))]).enqueue(number),
    EXPIRES: lambda number: lambda: empty.using(expires=3600).enqueue(number),
    NEW_KEY: lambda number: partial(keyed.enqueue, number),
    OLD_KEY: with_old_key,
    AFTER: with_parent,
    DELAY: lambda number: partial(celery_jobs.enqueue, number),
}


def ready(case: str) -> list[Call]:
    """Return the calls of one transaction; what they need is committed."""
    with transaction.atomic():
        return [CASES[case](next(numbers)) for _ in range(CALLS)]


@transaction.atomic
def request(calls: list[Call]) -> None:
    """Make the calls in one transaction."""
    for call in calls:
        call()


def server_seconds() -> float | None:
    """Return the server's CPU time so far, if it runs on this machine."""
    if cpu.SERVER not in os.environ:
        return None
    time.sleep(0.002)  # The time of a process that still runs is booked when it stops.
    return cpu.seconds(int(os.environ[cpu.SERVER]))


def timed(calls: Call) -> dict[str, float | None]:
    """Return the rate of CALLS calls, and the µs of CPU time for each."""
    server_before = server_seconds()
    began, client_before = time.perf_counter(), time.process_time()
    calls()
    seconds, client = time.perf_counter() - began, time.process_time() - client_before
    server = None if server_before is None else (server_seconds() - server_before) / CALLS * 1e6
    return {"rate": CALLS / seconds, "client": client / CALLS * 1e6, "server": server}


def one_round() -> Iterator[dict[str, Any]]:
    """Time each case once."""
    for case in CASES:
        yield {"case": case, **timed(partial(request, ready(case)))}
    if "BENCH_BROKER_URL" in os.environ:
        from benchmarks.apps import celery_app

        # The broker's time is not counted, which flatters Celery.
        yield {"case": CELERY, **timed(lambda: [celery_app.enqueue(n) for n in range(CALLS)]), "server": 0.0}


def counted() -> Iterator[dict[str, Any]]:
    """Count the statements of each case, without the BEGIN and COMMIT, which are the request's own."""
    with Proxy(database_url()) as proxy:
        connection.close()
        connection.settings_dict.update(HOST=HOST, PORT=proxy.port)
        for case in CASES:
            calls = ready(case)
            before = proxy.statements()
            request(calls)
            yield {"case": case, "statements": (proxy.statements() - before - 2) / CALLS}
        connection.close()


def main(rounds: int) -> None:
    """Measure, after a round that imports modules and fills caches."""
    orm.connect()
    list(one_round())
    results = [{"round": turn, **result} for turn in range(rounds) for result in one_round()]
    print(json.dumps([*results, *counted()]))


if __name__ == "__main__":
    main(int(sys.argv[1]))
