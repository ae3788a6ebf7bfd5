"""Process orders while workers are repeatedly killed and frozen at random.

Each order reduces the stock and adds a ledger entry. With the atomic job, the ledger must match the orders
exactly. With the plain job it must have duplicates, which proves that the faults had an effect. The random
choices are seeded.

This is a demonstration: it alone compares an atomic job with a plain one, in an application's own code.
`tests/stress/chaos` tests all guarantees under every kind of fault.
"""

from __future__ import annotations

import os
import random
import signal
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from django.db import OperationalError, connection, transaction
from django.db.models import Sum
from shop.models import Entry, Order, Stock

from django_backwave import JobState, enqueue_many
from django_backwave.client.jobs import BackWaveTask
from django_backwave.models import Attempt, Job
from harness import crash_point
from harness.console import DemoFailed
from harness.processes import WorkerProcess

ITEMS = tuple(f"item {n}" for n in range(12))
INITIAL_STOCK = 1_000_000

WORKER_COUNT = 3
LEASE_SECONDS = 1.0
WORKER_OPTIONS = ("--queue", "stock", "--concurrency", "3", "--lease", str(LEASE_SECONDS), "--poll", "0.1")

#: Seconds between faults, and the length of a freeze, which can outlast the lease.
FAULT_INTERVAL_RANGE, FREEZE_SECONDS_RANGE = (0.02, 0.3), (0.2, 2.0 * LEASE_SECONDS)

#: A hit is a kill between a handler's writes and its return. A run needs this many to be meaningful.
REQUIRED_HITS = 20


@dataclass
class ChaosResult:
    """The faults that a run injected, and the inconsistencies that it found."""

    name: str
    orders: int = 0
    kills: int = 0
    hits: int = 0
    freezes: int = 0
    entries: int = 0
    duplicated: int = 0
    missing: int = 0
    abandoned: int = 0
    stock_error: int = 0
    unfinished: int = 0
    seconds: float = 0.0

    @property
    def is_consistent(self) -> bool:
        """Whether the ledger equals the orders, and the stock the ledger."""
        return not (self.duplicated or self.missing or self.stock_error) and self.entries == self.orders

    def check(self, *, atomic: bool, hits: int) -> None:
        """Raise DemoFailed unless the run had the expected outcome."""
        _require(self.unfinished == 0, f"{self.unfinished} jobs have not succeeded")
        _require(self.missing == 0, f"{self.missing} orders are not in the ledger")
        _require(self.hits >= hits, f"only {self.hits} kills hit a handler in the middle, not {hits}")
        if atomic:
            _require(self.is_consistent, f"the ledger does not equal the orders: {self}")
        else:
            _require(self.duplicated > 0, "no order is in the ledger twice, so nothing was shown")


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise DemoFailed(message)


@dataclass
class ChaosRun:
    """One run with one of the two jobs."""

    task: BackWaveTask
    folder: Path
    orders: int = 500
    hits: int = REQUIRED_HITS
    seed: int = 1
    max_pause: float = 0.06
    timeout: float = 300.0
    workers: list[WorkerProcess] = field(default_factory=list)
    frozen: dict[int, float] = field(default_factory=dict)

    def run(self) -> ChaosResult:
        """Place orders, inject faults until there are enough hits, and wait for the remaining jobs."""
        self.rng = random.Random(self.seed)
        self.result = ChaosResult(self.task.job_name.rpartition(".")[2])
        self.marker_dir = self.folder / f"middle-{self.result.name}"
        self.marker_dir.mkdir()
        os.environ |= {"SHOP_MIDDLE": str(self.marker_dir), "SHOP_MIDDLE_SECONDS": str(self.max_pause)}
        self._reset_database()
        begun = time.monotonic()
        self.deadline = begun + self.timeout
        try:
            for _ in range(WORKER_COUNT):
                self._start_worker()
            self._inject_faults_until_done()
        finally:
            for worker in self.workers:
                worker.kill_if_running()
            for name in ("SHOP_MIDDLE", "SHOP_MIDDLE_SECONDS"):
                del os.environ[name]
        self.result.seconds = time.monotonic() - begun
        return self._collect_result()

    def _reset_database(self) -> None:
        if connection.vendor == "sqlite":
            with connection.cursor() as cursor:
                cursor.execute("PRAGMA busy_timeout = 200")
        for model in (Attempt, Job, Entry, Order, Stock):
            model.objects.all().delete()
        Stock.objects.bulk_create(Stock(item=item, pieces=INITIAL_STOCK) for item in ITEMS)

    def _start_worker(self) -> None:
        label = f"{self.result.name}-{len(self.workers)}"
        self.workers.append(WorkerProcess(label, *WORKER_OPTIONS, folder=self.folder))

    def _inject_faults_until_done(self) -> None:
        while (
            self.result.orders < self.orders or self.result.hits < self.hits or self._count_unfinished_jobs()
        ):
            self._resume_due_workers(time.monotonic())
            # On SQLite, a worker that is frozen during a write blocks all other writers. Only this loop can
            # resume it, so the loop must not wait long for the lock.
            with suppress(OperationalError):
                self._place_orders()
            if time.monotonic() > self.deadline:
                left = self._count_unfinished_jobs()
                raise DemoFailed(f"not done within {self.timeout:.0f} s: {self.result}, left: {left}")
            if self.result.orders < self.orders or self.result.hits < self.hits:
                self._kill_or_freeze_worker()
            else:
                time.sleep(0.05)
            time.sleep(self.rng.uniform(*FAULT_INTERVAL_RANGE))

    def _place_orders(self) -> None:
        """Place orders in batches, so that the workers stay busy until the last required hit."""
        portion = -(-self.orders // (self.hits + 1))
        enough = self.result.hits >= self.hits
        due = self.orders if enough else min(self.orders, portion * (self.result.hits + 1))
        if due <= self.result.orders:
            if enough or self._count_unfinished_jobs():
                return
            due = self.result.orders + portion
        with transaction.atomic():
            orders = [self._build_order(n) for n in range(self.result.orders, due)]
            Order.objects.bulk_create(orders)
            enqueue_many(self.task, [((order.pk,), {}) for order in orders])
        self.result.orders = due

    def _build_order(self, number: int) -> Order:
        item, quantity = ITEMS[number % len(ITEMS)], 1 + number % 4
        return Order(email=f"chaos-{number}@example.com", item=item, quantity=quantity, amount=100)

    def _kill_or_freeze_worker(self) -> None:
        """Kill or freeze a random worker, preferring one with a handler at the crash point."""
        alive = [worker for worker in self.workers if worker.exit_code is None]
        awake = [worker for worker in alive if worker.pid not in self.frozen and worker.name()]
        busy = [worker for worker in awake if crash_point.markers_for_process(self.marker_dir, worker.pid)]
        aimed, choice, killed = (self.rng.random() for _ in range(3))
        victims = busy if aimed < 0.8 else awake
        if not victims:
            return
        victim = victims[int(choice * len(victims))]
        if killed < 0.7:
            victim.kill()
            self.result.kills += 1
            self.result.hits += bool(crash_point.markers_for_process(self.marker_dir, victim.pid))
            self._start_worker()
        else:
            os.kill(victim.pid, signal.SIGSTOP)
            self.frozen[victim.pid] = time.monotonic() + self.rng.uniform(*FREEZE_SECONDS_RANGE)
            self.result.freezes += 1

    def _resume_due_workers(self, now: float) -> None:
        for pid in [pid for pid, until in self.frozen.items() if until <= now]:
            del self.frozen[pid]
            os.kill(pid, signal.SIGCONT)

    def _count_unfinished_jobs(self) -> int:
        return Job.objects.exclude(state=JobState.SUCCEEDED).count()

    def _collect_result(self) -> ChaosResult:
        result = self.result
        times = Counter(Entry.objects.values_list("order", flat=True))
        result.entries = sum(times.values())
        result.duplicated = sum(1 for count in times.values() if count > 1)
        result.missing = Order.objects.count() - len(times)
        result.abandoned = Attempt.objects.filter(outcome="abandoned").count()
        result.unfinished = self._count_unfinished_jobs()
        remaining = Stock.objects.aggregate(left=Sum("pieces"))["left"]
        ordered = Order.objects.aggregate(pieces=Sum("quantity"))["pieces"]
        result.stock_error = len(ITEMS) * INITIAL_STOCK - remaining - ordered
        connection.close()
        return result
