"""Handlers for a worker that counts its own Python calls, and writes them to the file in `CALLS_FILE`.

The file has the calls of each function for each job, and apart from them those of the job's own work: its
handler, called directly, and a line of any log. Those depend on the versions of Python and Django.
"""

import io
import json
import logging
import os
import sys
import time
from collections import Counter
from pathlib import Path

from django.db import connection
from django.dispatch import receiver

from django_backwave import job
from django_backwave.base.internal_signals import worker_event
from django_backwave.core.driver import driver, maintenance_timer, prefetch
from django_backwave.worker import attempts, worker
from django_backwave.worker.poller import Poller

JOBS = int(os.environ["CALLS_JOBS"])
NEVER = 1e6  # seconds
TOOL = sys.monitoring.PROFILER_ID

calls = []


@job
def empty(number: int) -> None:
    pass


@job
def two_queries(number: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT cents FROM app_account WHERE id = %s", [number])
        cursor.fetchone()
        cursor.execute("UPDATE app_account SET cents = cents + 1 WHERE id = %s", [number])


def start():
    calls.clear()
    sys.monitoring.use_tool_id(TOOL, "calls")
    # A list takes them from all threads, where a counter would lose some.
    sys.monitoring.register_callback(TOOL, sys.monitoring.events.PY_START, lambda code, _: calls.append(code))
    sys.monitoring.set_events(TOOL, sys.monitoring.events.PY_START)


def stop():
    """Return the calls of each function for each job."""
    sys.monitoring.set_events(TOOL, 0)
    sys.monitoring.free_tool_id(TOOL)
    modules = {getattr(module, "__file__", None): name for name, module in list(sys.modules.items())}
    counts = Counter()
    for code, count in Counter(calls).items():
        counts[f"{modules.get(code.co_filename, 'generated')}:{code.co_qualname}"] += count
    return {name: count / JOBS for name, count in counts.items()}


def own_work():
    handler = globals()[os.environ["CALLS_HANDLER"]].func
    logger = logging.Logger("alone", logging.getLogger("django_backwave").level)
    logger.addHandler(logging.StreamHandler(io.StringIO()))
    start()
    for number in range(JOBS):
        handler(number)
        if logger.level <= logging.INFO:
            logger.info("a line")
    return {name: count for name, count in stop().items() if not name.startswith("django_backwave")}


@receiver(worker_event)
def count_between_start_and_end(event, **_):
    if event == "ready":
        start()
    elif event == "stopped":
        Path(os.environ["CALLS_FILE"]).write_text(json.dumps({"all": stop(), "own": own_work()}))


def round_after_the_handlers(poller, one_round=Poller._run_round):
    slots = poller._attempts.slots
    while slots._free < slots._count:
        time.sleep(0.001)
    one_round(poller)


# The size of a batch would depend on the machine's speed. Now each is full, and ends before the next.
Poller._run_round = round_after_the_handlers
prefetch.START_WITHIN_SECONDS = driver.MAX_PREFETCH_WAIT_SECONDS = NEVER

# So would the share of all that happens by the clock.
worker.WATCH_INTERVAL_SECONDS = driver.MAX_HEARTBEAT_SECONDS = NEVER
maintenance_timer.MAINTENANCE_TASKS.update(
    {chore: pace._replace(every=NEVER) for chore, pace in maintenance_timer.MAINTENANCE_TASKS.items()}
)

# An empty job is always quick, and one that queries never is, however busy the machine.
attempts.QUICK_ATTEMPT_SECONDS = NEVER if os.environ["CALLS_HANDLER"] == "empty" else 0.0
