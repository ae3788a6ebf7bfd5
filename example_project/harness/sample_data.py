"""A day of sample data, so that a new shop's admin has something to show.

The jobs are real, and run when the shop starts. Only the past statistics are generated. That uses private
APIs of django_backwave, which a real application doesn't need.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterator
from datetime import timedelta

from django.db import transaction
from django.utils import timezone
from shop import jobs
from shop.models import Order, Stock
from shop.views import PRICES

from django_backwave import schedules
from django_backwave.core.tally import TallyKey, minute_of
from django_backwave.store import tally
from harness.jobs import QUEUE_WITHOUT_WORKER


@transaction.atomic
def create_sample_data() -> None:
    """Enqueue orders, a declined card, a workflow that gets stuck, a loop, and two reports."""
    today = timezone.localdate()
    for number, name in enumerate(("ana", "ben", "chen", "dara", "eli"), start=1):
        order = Order.objects.create(email=f"{name}@example.com", item="book", amount=1250)
        paid = jobs.send_receipt.using(tags=[("customer", name)]).enqueue(order.pk, declined=number == 2)
        packed = jobs.pack_parcel.using(after=paid).enqueue(order.pk, steps=600 if number == 5 else 5)
        jobs.tell_customer.using(after=[paid, packed]).enqueue(order)
        Order.objects.filter(pk=order.pk).update(receipt_job=paid.id, parcel_job=packed.id)
    for item in PRICES:
        Stock.objects.get_or_create(item=item, defaults={"pieces": 0})
    jobs.restock.enqueue(today)
    jobs.find_bestseller.enqueue()
    jobs.import_prices.enqueue(today)
    jobs.tell_buyers.using(
        queue_name=QUEUE_WITHOUT_WORKER, run_after=timezone.now() + timedelta(days=30)
    ).enqueue("islands")
    schedules.run_now(jobs.nightly.name)
    add_history(days=1)


def add_history(*, days: int) -> None:
    """Generate attempt statistics for the past days, ending in a burst of gateway timeouts."""
    counts = _generate_attempt_counts(minute_of(timezone.now()), days)
    rng = random.Random(2)
    sums = {
        kind: [count, count * 2**kind.bucket * rng.uniform(0.0006, 0.0009), count * rng.uniform(0.01, 0.04)]
        for kind, count in counts
        if count
    }
    tally.add_counts(sums, using="default")
    for _ in range(len(sums) // tally.ROLL_UP_BATCH_SIZE + 1):
        tally.roll_up(using="default")


def _generate_attempt_counts(now: int, days: int) -> Iterator[tuple[TallyKey, int]]:
    rng = random.Random(1)
    for ago in [*range(180), *range(180, days * 1440, 10)]:
        load = (1 if ago < 180 else 10) * (1.2 + math.cos(ago / 1440 * math.tau)) * rng.uniform(0.85, 1.15)
        for task, rate, bucket, error in (
            (jobs.send_receipt, 40 if ago < 24 else 90, 11 if ago < 24 else 9, ""),
            (jobs.send_receipt, rng.randint(22, 38) * (ago < 24), 12, "GatewayTimeout"),
            (jobs.take_once, 90, 4, ""),
            (jobs.take_once, rng.random() < 0.2, 3, "Order.DoesNotExist"),
            (jobs.tell_customer, 60, 7, ""),
        ):
            outcome = "failed" if error else "succeeded"
            yield (
                TallyKey(now - ago, task.job_name, task.queue_name, outcome, error, bucket),
                round(rate * load),
            )
