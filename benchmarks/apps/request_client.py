"""The client of `--request`: `python -m benchmarks.apps.request_client ROUNDS` prints JSON."""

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
from benchmarks.apps import celery_on_backwave, database_url, orm_insert
from benchmarks.enqueue_cases import (
    DELAY_ON_BACKWAVE,
    DELAY_ON_REDIS,
    EXISTING_KEY,
    IN_SEQUENCE,
    MODEL_KEY,
    NEW_KEY,
    ORM_INSERT,
    PLAIN,
    WITH_EXPIRES,
    WITH_PARENT,
    WITH_TAG,
)
from benchmarks.project.models import ACCOUNT_COUNT, Account
from benchmarks.project.workloads import empty, keyed, keyed_by_account, ordered
from benchmarks.proxy import HOST, Proxy

type Call = Callable[[], object]

#: Calls in one transaction.
CALLS_PER_REQUEST = 50

#: Jobs that are enqueued into the same sequence.
SEQUENCE_LENGTH = 10

job_numbers = itertools.count()


def prepare_model_key_enqueue(number: int) -> Call:
    """Save an account, and return the call that enqueues a job with that account in its key."""
    return partial(keyed_by_account.enqueue, Account.objects.create(pk=ACCOUNT_COUNT + 1 + number))


def prepare_duplicate_enqueue(number: int) -> Call:
    """Enqueue a keyed job, and return a call that enqueues its duplicate."""
    keyed.enqueue(number)
    return partial(keyed.enqueue, number)


def prepare_child_enqueue(number: int) -> Call:
    """Enqueue a parent, and return the call that enqueues its child."""
    parent = empty.enqueue(number)
    return lambda: empty.using(after=[parent]).enqueue(number)


#: For each case, an untimed setup function that returns the call to measure.
CASES: dict[str, Callable[[int], Call]] = {
    ORM_INSERT: lambda number: partial(orm_insert.enqueue, number),
    PLAIN: lambda number: partial(empty.enqueue, number),
    WITH_TAG: lambda number: lambda: empty.using(tags=[("customer", str(number))]).enqueue(number),
    WITH_EXPIRES: lambda number: lambda: empty.using(expires=3600).enqueue(number),
    NEW_KEY: lambda number: partial(keyed.enqueue, number),
    MODEL_KEY: prepare_model_key_enqueue,
    EXISTING_KEY: prepare_duplicate_enqueue,
    WITH_PARENT: prepare_child_enqueue,
    IN_SEQUENCE: lambda number: partial(ordered.enqueue, number, number // SEQUENCE_LENGTH),
    DELAY_ON_BACKWAVE: lambda number: partial(celery_on_backwave.enqueue, number),
}


def prepare_calls(case: str) -> list[Call]:
    """Commit the setup for one request, and return the calls to measure."""
    with transaction.atomic():
        return [CASES[case](next(job_numbers)) for _ in range(CALLS_PER_REQUEST)]


@transaction.atomic
def simulate_request(calls: list[Call]) -> None:
    """Make the calls in one transaction."""
    for call in calls:
        call()


def server_cpu_seconds() -> float | None:
    """Return the server's CPU time so far, if it runs on this machine."""
    if cpu.SERVER_PID_ENV not in os.environ:
        return None
    time.sleep(0.002)  # Linux updates a process's CPU time when the process leaves the CPU.
    return cpu.process_tree_seconds(int(os.environ[cpu.SERVER_PID_ENV]))


def time_calls(calls: Call) -> dict[str, float | None]:
    """Return the calls per second, and the µs of CPU time per call."""
    server_before = server_cpu_seconds()
    began, client_before = time.perf_counter(), time.process_time()
    calls()
    seconds, client = time.perf_counter() - began, time.process_time() - client_before
    server = (
        None if server_before is None else (server_cpu_seconds() - server_before) / CALLS_PER_REQUEST * 1e6
    )
    return {"rate": CALLS_PER_REQUEST / seconds, "client": client / CALLS_PER_REQUEST * 1e6, "server": server}


def time_all_cases() -> Iterator[dict[str, Any]]:
    """Time each case once."""
    for case in CASES:
        yield {"case": case, **time_calls(partial(simulate_request, prepare_calls(case)))}
    if "BENCH_BROKER_URL" in os.environ:
        from benchmarks.apps import celery_app

        # The broker's time is not counted, which flatters Celery.
        yield {
            "case": DELAY_ON_REDIS,
            **time_calls(lambda: [celery_app.enqueue(n) for n in range(CALLS_PER_REQUEST)]),
            "server": 0.0,
        }


def count_statements() -> Iterator[dict[str, Any]]:
    """Count the statements of each case, without the BEGIN and COMMIT, which are the request's own."""
    with Proxy(database_url()) as proxy:
        connection.close()
        connection.settings_dict.update(HOST=HOST, PORT=proxy.port)
        for case in CASES:
            calls = prepare_calls(case)
            before = proxy.statement_count()
            simulate_request(calls)
            yield {"case": case, "statements": (proxy.statement_count() - before - 2) / CALLS_PER_REQUEST}
        connection.close()


def main(rounds: int) -> None:
    """Measure, after a round that imports modules and fills caches."""
    orm_insert.connect()
    list(time_all_cases())
    results = [{"round": turn, **result} for turn in range(rounds) for result in time_all_cases()]
    print(json.dumps([*results, *count_statements()]))


if __name__ == "__main__":
    main(int(sys.argv[1]))
