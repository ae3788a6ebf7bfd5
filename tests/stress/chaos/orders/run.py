"""One run: orders under faults, then peace, then the oracles."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator

from django.conf import settings
from django.db import connection
from shop import carrier, gateway
from shop.models import Order

from django_backwave import JobState, operations
from django_backwave.core.states import UNFINISHED
from django_backwave.models import Job
from tests.stress.chaos import journals
from tests.stress.chaos.fault_injector import PORTABLE_FAULTS, POSTGRES_FAULTS, FaultInjector
from tests.stress.chaos.orders import oracles
from tests.stress.chaos.orders.customers import PROCESSES, Customers
from tests.stress.chaos.process_fleet import Fleet
from tests.stress.chaos.run import DRAIN_SECONDS, Outcome
from tests.stress.chaos.run_database import RunDatabase
from tests.support.processes import wait_until

#: No cancels: only the handler compensates, so a cancelled order is neither shipped nor refunded.
ON_WORKERS = {kind: often for kind, often in PORTABLE_FAULTS.items() if not kind.endswith(("jobs", "client"))}

WORKERS = 2


def run(stage: RunDatabase, *, orders: int, seed: int, database_faults: bool) -> Outcome:
    """Make a run on a stage."""
    customers = Customers(seed)
    with Fleet(stage, workers=WORKERS, processes=2, clients=0, seed=seed) as fleet:
        monkey = FaultInjector(fleet, seed, ON_WORKERS | (POSTGRES_FAULTS if database_faults else {}))
        try:
            wait_until(lambda: len(fleet.children()) == 2 * WORKERS)
            with customers.coming(orders) as all_have_come:
                monkey.run_until(all_have_come, attempts=6)
            settings.PEACE_FILE.touch()
            connection.close()
            requeued = _wait_for_all_jobs(fleet)
            fleet.stop_workers()
        finally:
            fleet.write_logs(stage.folder)
        stories = list(_collect_order_histories(customers))
        wrong = [f"{text}: {story}" for story in stories for text in oracles.broken_rules(story)]
        wrong += fleet.complaints()
        wrong += fleet.lines_with("action=step_failure_skipped")
        # An early answer stays unreceived if the card is declined.
        wrong += fleet.lines_with("action=likely_mistake")
        attempts = [
            line.partition("outcome=")[2].split()[0] for line in fleet.lines_with("action=attempt_ended")
        ]
    answers = [answer for story in stories for answer in story.answers]
    figures = {
        **{
            name: _format_counts(oracles.order_outcome(each) for each in stories if each.process == name)
            for name in PROCESSES
        },
        "waits": _format_counts(story.taken or "timed out" for story in stories if not story.is_declined),
        "told in an open wait": _format_counts(each.told for each in answers if each.wait_was_open),
        "told at other times": _format_counts(each.told for each in answers if not each.wait_was_open),
        "faults": _format_counts(monkey.done),
        "troubles": _format_counts(each["trouble"] for each in journals.read(settings.TROUBLES_FILE)),
        "attempts": _format_counts(attempts),
        "repeated keys": sum(
            each.get("charged", each.get("shipped")) is False for each in _external_service_calls()
        ),
        "requeued": requeued,
    }
    if not any(oracles.order_outcome(story) == "refunded" for story in stories):
        wrong.append("not one order was refunded")
    return Outcome(figures="\n".join(f"{name:22}{text}" for name, text in figures.items()), complaints=wrong)


def _format_counts(things: Iterable[object]) -> str:
    counts = Counter(things)
    return f"{counts.total()}: " + "; ".join(f"{count} {thing}" for thing, count in counts.most_common())


def _external_service_calls() -> list[dict]:
    return gateway.calls() + carrier.calls()


def _wait_for_all_jobs(fleet: Fleet) -> int:
    """Wait until every job has ended. Requeue dead letters once, as an operator would, and count them."""
    requeued, end = set(), time.monotonic() + DRAIN_SECONDS
    while time.monotonic() < end:
        fleet.tend()
        is_busy = Job.objects.filter(state__in=UNFINISHED).exists()
        dead = Job.objects.filter(state=JobState.DEAD_LETTERED.value).exclude(pk__in=requeued)
        if ids := list(dead.values_list("pk", flat=True)):
            operations.requeue(ids)
            requeued.update(ids)
        elif not is_busy:
            break
        threading.Event().wait(0.1)
    return len(requeued)


def _collect_order_histories(customers: Customers) -> Iterator[oracles.OrderHistory]:
    calls = _external_service_calls()
    for order in Order.objects.prefetch_related("entries"):
        process = order.email.partition("@")[0]
        steps = {step.name: step for step in PROCESSES[process].get_result(str(order.process_job)).steps()}
        own = [call for call in calls if call["order"] == order.pk]
        yield oracles.OrderHistory(
            order=order.pk,
            process=process,
            amount=order.amount,
            is_declined=order.amount > gateway.CARD_LIMIT,
            state=Job.objects.get(pk=order.process_job).job_state.name.lower(),
            moved=[call["amount"] for call in own if call.get("charged")],
            ledger=[entry.pieces for entry in order.entries.all()],
            parcels=sum(call.get("shipped", False) for call in own),
            is_recalled=any(call.get("recalled") for call in own),
            ship_failed="ship" in steps and steps["ship"].state == "failed",
            taken=steps["approved"].event if "approved" in steps else None,
            answers=customers.answers.get(order.pk, ()),
        )
