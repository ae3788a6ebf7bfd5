"""The customers' side of the ledger, and its rows at the end."""

import time
from functools import partial
from pathlib import Path

from django.db import Error, connection, transaction
from django.db.models import F

from django_backwave import JobState
from django_backwave.models import Job
from tests.stress.clusters.ledger import jobs
from tests.stress.clusters.ledger.models import Entry, Order
from tests.stress.clusters.verdict import PARTS
from tests.support.processes import wait_until


def place(name: str, count: int, gate: str) -> None:
    """Go on until so many orders were acknowledged. The last quarter waits until the file `gate` exists."""
    placed = tries = 0
    while placed < count:
        if placed == count * 3 // 4:
            wait_until(Path(gate).exists, deadline=600)
        tries += 1
        ref = f"{name}-{tries}"
        if _simulate_request(partial(_place_order, ref, placed)):
            jobs.note("ordered", ref=ref)
            placed += 1
            _simulate_request(partial(edit, ref))


def edit(ref: str, queue: str = "default") -> None:
    """Change an order; some job must see the change."""
    Order.objects.filter(pk=ref).update(version=F("version") + 1)
    jobs.index.using(queue_name=queue).enqueue(ref)


def rows() -> dict[str, list]:
    """Wait until the orders' jobs have ended, and return what the verdict needs."""
    ticks = Job.objects.filter(name__endswith=".tick")
    others = Job.objects.exclude(name__endswith=".tick")
    left = others.filter(finished_at=None)
    wait_until(lambda: not left.exists(), deadline=300, what=lambda: list(left.values_list("name", "state")))
    return {
        "orders": list(Order.objects.values_list("ref", flat=True)),
        "versions": list(Order.objects.values_list("ref", "version")),
        "entries": list(Entry.objects.values_list("ref", "kind")),
        "not succeeded": list(others.exclude(state=JobState.SUCCEEDED).values_list("name", "state")),
        "keys": list(Job.objects.filter(name__endswith=".keyed").values_list("key", flat=True)),
        "occurrences": [str(payload) for payload in ticks.values_list("payload", flat=True)],
    }


def _place_order(ref: str, number: int) -> None:
    Order.objects.create(ref=ref)
    for job in (jobs.pay, jobs.book, jobs.label, jobs.index):
        job.enqueue(ref)
    jobs.limited.enqueue()
    jobs.total.using(after=[jobs.part.enqueue(ref, each) for each in range(PARTS)]).enqueue(ref)
    jobs.keyed.enqueue(number)  # every customer asks for the same keys


def _simulate_request(view) -> bool:
    """Do what a request does, on a new connection, and say whether its commit was acknowledged."""
    try:
        with transaction.atomic():
            view()
    except Error as error:
        jobs.note("refused", error=repr(error))
        time.sleep(0.2)
        return False
    finally:
        connection.close()
    return True
