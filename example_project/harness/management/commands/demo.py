"""``manage.py demo``: put the shop through crashes and freezes, and show what became of each job.

Each scene is a method of ``Demo``, in running order. Orders go through the shop's real view, and workers are
processes that get real signals. The demo waits for conditions instead of fixed times, and checks its totals
at the end.
"""

from __future__ import annotations

import os
import sys
import time
from collections import defaultdict
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

from django.core.management.base import CommandError, CommandParser
from django.db import connection
from django.test import Client
from django.urls import reverse
from django.utils import timezone
from shop import gateway
from shop.jobs import take_once, tell_customer
from shop.models import Order, Stock

from django_backwave import JobState
from django_backwave.management.base import EscapingCommand
from django_backwave.models import Job, Lease
from django_backwave.models import Worker as WorkerRow
from harness import crash_point, hanging_gateway, os_compat
from harness.console import DemoFailed, print_paragraph, print_scene_title
from harness.jobs import print_label, take_twice
from harness.processes import WorkerProcess, Workers, isolated_environment
from harness.report import customer_email, print_and_check_totals, print_table

ORDER_COUNT = 20
ITEMS = ("book", "lamp", "chair")

# The number of the order that each failure affects.
KILLED_ORDER, FROZEN_ORDER, ROLLED_BACK_ORDER, CANCELLED_ORDER, POISON_ORDER = 7, 12, 13, 3, 5
NON_ATOMIC_ORDER, ATOMIC_ORDER = 9, 10

# The orders whose attempts are stopped after the charge.
INTERRUPTED_ORDERS = (KILLED_ORDER, FROZEN_ORDER) if os_compat.HAS_SIGNALS else (KILLED_ORDER,)

# The initial quantity of each item.
INITIAL_STOCK = 100

# Shorter than the default of a minute, to keep the demo quick.
LEASE_SECONDS = 3
WORKER_OPTIONS = (
    *("--queue", "receipts", "--queue", "parcels"),
    *("--concurrency", "1", "--lease", str(LEASE_SECONDS), "--poll", "0.2"),
)


class Command(EscapingCommand):
    help = "Put the shop through crashes and freezes, and show what became of each job."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--keep",
            type=Path,
            metavar="FOLDER",
            help="Keep the workers' logs and the gateway's file in this new folder.",
        )

    def handle(self, **options: Any) -> None:
        started = time.monotonic()
        if options["keep"] is not None and options["keep"].exists():
            raise CommandError(f"{options['keep']} is there already; --keep takes a new folder.")
        try:
            with isolated_environment(options["keep"]) as folder:
                Demo(folder).run()
        except DemoFailed as error:
            raise CommandError(f"The demo failed: {error}") from error
        print_next_steps(time.monotonic() - started)


class Demo:
    """Runs the scenes, and collects notes for the final table."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.workers = Workers(folder)
        self.browser = Client()
        self.notes: dict[UUID, list[str]] = defaultdict(list)

    def run(self) -> None:
        print_paragraph(
            f"A shop on {connection.display_name}, in a database of its own. Its workers have a "
            f"lease of {LEASE_SECONDS} s, so that nobody has to wait for the usual minute.",
            indent=0,
        )
        if not os_compat.HAS_SIGNALS:
            print_paragraph(
                "Windows has no signal that freezes a worker or asks it to stop. So scenes 3 and 5 are left "
                "out, and workers that have done their part are killed.",
                indent=0,
            )
        try:
            self.place_orders()
            self.kill_worker()
            frozen = self.freeze_worker() if os_compat.HAS_SIGNALS else None
            working = self.start_replacement_worker()
            if frozen:
                self.resume_frozen_worker(frozen)
            self.cancel_running_job()
            self.run_poison_job()
            self.workers.stop(*filter(None, [frozen, working]))
            self.kill_workers_after_writes()
        finally:
            self.workers.kill_all()
        self.print_and_check_results()

    def place_orders(self) -> None:
        print_scene_title(
            1, f"{ORDER_COUNT} orders come in, one of which fails after its job was enqueued (G1)"
        )
        for n in range(1, ORDER_COUNT + 1):
            form = {"email": customer_email(n), "item": ITEMS[n % 3], "quantity": 1 + n % 4, "token": uuid4()}
            failing = {"fail": "1"} if n == ROLLED_BACK_ORDER else {}
            response = self.browser.post(reverse("shop:place_order"), form | failing)
            expected = 409 if failing else 302
            if response.status_code != expected:
                raise DemoFailed(f"order {n} was answered {response.status_code}, not {expected}")
        print_paragraph(
            f"{Order.objects.count()} orders and {Job.objects.count()} jobs are in the database: "
            f"order {ROLLED_BACK_ORDER} was rolled back, and its job with it."
        )
        # The gateway charges these orders immediately, but delays its response.
        hanging_gateway.hold_responses(*(get_order(n).pk for n in INTERRUPTED_ORDERS))

    def kill_worker(self) -> None:
        print_scene_title(2, "A worker is killed in the middle of a job (G2, G6)")
        worker = self.workers.start("A", *WORKER_OPTIONS)
        print_paragraph("Worker A takes the orders one by one.")
        self.wait_for_charge(KILLED_ORDER, by=worker)
        worker.kill()
        print_paragraph(
            f"{os_compat.KILLED_LABEL}. Order {KILLED_ORDER} is charged, and nobody has recorded that."
        )
        self.notes[receipt_job_id(KILLED_ORDER)] += [
            "A was killed after the charge;",
            "the same key charged no more",
        ]

    def freeze_worker(self) -> WorkerProcess:
        print_scene_title(3, "A worker freezes in the middle of a job, for longer than its lease (G3)")
        worker = self.workers.start("B", *WORKER_OPTIONS)
        print_paragraph("Worker B continues with the next orders.")
        self.wait_for_charge(FROZEN_ORDER, by=worker)
        worker.freeze()
        print_paragraph("SIGSTOP. B stands still and believes that the job is its own.")
        for n in (KILLED_ORDER, FROZEN_ORDER):
            self.wait_for_lease_expiry(receipt_job_id(n), f"the lease on order {n} is over")
        return worker

    def start_replacement_worker(self) -> WorkerProcess:
        print_scene_title(4, "Another worker takes over (G2)")
        worker = self.workers.start("C", *WORKER_OPTIONS)
        attempts, jobs = (
            ("both attempts", "both jobs") if os_compat.HAS_SIGNALS else ("A's attempt", "its job")
        )
        print_paragraph(f"Worker C records {attempts} as abandoned, runs {jobs} again, and all that is left.")
        self.workers.wait_until(
            "every order has its receipt",
            lambda: Job.objects.exclude(state=JobState.SUCCEEDED).count() == 0,
        )
        return worker

    def resume_frozen_worker(self, frozen: WorkerProcess) -> None:
        print_scene_title(5, "The frozen worker wakes up and reports its success: too late (G4, G9)")
        job = receipt_job_id(FROZEN_ORDER)
        before = snapshot_job(job)
        hanging_gateway.hold_responses()
        frozen.thaw()
        print_paragraph(
            "SIGCONT. B gets the gateway's answer at last and reports `succeeded` for its attempt."
        )
        evidence = ("action=attempt_ended", str(job), "outcome=stale")
        self.workers.wait_until("the fence has answered B", lambda: bool(frozen.find_log_line(*evidence)))
        print_paragraph("The fence refuses it. From B's log:")
        print_paragraph((frozen.find_log_line(*evidence) or "").partition(" INFO ")[2], indent=6)
        if snapshot_job(job) != before:
            raise DemoFailed("the late report has changed the job or its history")
        print_paragraph("The job's row and its attempts are what they were, byte for byte.")
        self.notes[job] += ["B was frozen; its late report", "was refused by the fence"]

    def cancel_running_job(self) -> None:
        print_scene_title(6, "A job is cancelled while it runs (G8)")
        pk = get_order(CANCELLED_ORDER).pk
        self.browser.post(reverse("shop:pack", args=[pk]))
        job = get_order(CANCELLED_ORDER).parcel_job
        self.workers.wait_until(
            "pack_parcel runs", lambda: Lease.objects.filter(pk=job, started_at__isnull=False).exists()
        )
        asked_at = time.monotonic()
        response = self.browser.post(reverse("shop:cancel_packing", args=[pk]), follow=True)
        print_paragraph(f"The shop says: {list(response.context['messages'])[-1]}")
        self.workers.wait_until("its handler has stopped", lambda: get_job_state(job) is JobState.CANCELLED)
        took = time.monotonic() - asked_at
        self.notes[job] += [f"stopped {took:.1f} s after the", "cancel, sent via a heartbeat"]
        notice = customer_notice_job_id()
        self.workers.wait_until(
            "the job after it is cancelled too", lambda: get_job_state(notice) is JobState.CANCELLED
        )
        self.notes[notice] += ["came after the packing, so", "it was cancelled too"]

    def run_poison_job(self) -> None:
        print_scene_title(7, "A poison job kills every worker that runs it, until it is dead-lettered (G6)")
        job = UUID(print_label.enqueue(get_order(POISON_ORDER).pk).id)
        print_paragraph(
            "Whoever serves the queue `labels` dies, and is started again, as a service manager does."
        )
        for number in range(1, 10):
            worker = self.workers.start(f"D{number}", "--queue", "labels", "--concurrency", "1")
            worker.expect_exit()
            self.workers.wait_until(
                f"{worker.label} dies of it, or lives because it is dead-lettered",
                lambda worker=worker: worker.exit_code is not None or survived_poison_job(worker, job),  # type: ignore[misc]
            )
            if worker.exit_code is None:
                self.workers.stop(worker)
                break
            if abs(worker.exit_code) != os_compat.KILL_SIGNAL:
                raise DemoFailed(f"{worker.label} ended otherwise: {worker.log()}")
            self.wait_for_lease_expiry(job, "its lease is over")
        print_paragraph("Three failures are used up. The job stays where an operator can look at it.")
        self.notes[job] += ["each attempt killed its worker:", "dead-lettered after 3 failures"]

    def kill_workers_after_writes(self) -> None:
        print_scene_title(
            8, "Workers are killed between a handler's writes and its success, atomic or not (G7)"
        )
        print_paragraph(
            "Two jobs take an order's pieces from the stock and enter that in the ledger. In one the "
            "writes and the job's success are one transaction."
        )
        marker_dir = self.folder / "middle"
        marker_dir.mkdir()
        os.environ["SHOP_MIDDLE"] = str(marker_dir)
        hold = marker_dir / "hold"
        hold.touch()
        Stock.objects.bulk_create(Stock(item=item, pieces=INITIAL_STOCK) for item in ITEMS)
        jobs = []
        for label, task, number in (("E", take_twice, NON_ATOMIC_ORDER), ("F", take_once, ATOMIC_ORDER)):
            jobs.append(UUID(task.enqueue(get_order(number).pk).id))
            worker = self.workers.start(
                label, "--queue", "stock", "--concurrency", "1", "--lease", str(LEASE_SECONDS)
            )
            self.workers.wait_until(
                f"{task.func.__name__} has written, in worker {label}",
                lambda worker=worker: bool(crash_point.markers_for_process(marker_dir, worker.pid)),  # type: ignore[misc]
            )
            worker.kill()
            print_paragraph(f"{os_compat.KILLED_LABEL}.")
        for job in jobs:
            self.wait_for_lease_expiry(job, "its lease is over")
        hold.unlink()
        worker = self.workers.start("G", "--queue", "stock", "--lease", str(LEASE_SECONDS))
        self.workers.wait_until(
            "worker G has done both",
            lambda: not Job.objects.filter(pk__in=jobs).exclude(state=JobState.SUCCEEDED).exists(),
        )
        self.workers.stop(worker)
        del os.environ["SHOP_MIDDLE"]
        for job, number, expected in zip(jobs, (NON_ATOMIC_ORDER, ATOMIC_ORDER), (2, 1), strict=True):
            entries = get_order(number).entries.count()
            if entries != expected:
                raise DemoFailed(f"order {number} is in the ledger {entries} times, not {expected}")
            once = "atomic: once" if expected == 1 else "not atomic: twice"
            self.notes[job] += [f"{once} in the ledger", "(killed after the writes)"]

    def print_and_check_results(self) -> None:
        print_scene_title(9, "What became of each order and job, and why")
        print_table(ORDER_COUNT, self.notes, self.workers)
        print()
        print_and_check_totals(ORDER_COUNT, rolled_back=1, interrupted=len(INTERRUPTED_ORDERS))
        cancelled = [get_order(CANCELLED_ORDER).parcel_job, customer_notice_job_id()]
        expected = dict.fromkeys(cancelled, JobState.CANCELLED)
        for job in Job.objects.exclude(state=JobState.SUCCEEDED):
            if job.job_state is not expected.get(job.pk, JobState.DEAD_LETTERED):
                raise DemoFailed(f"{job} is {job.job_state.label}")

    def wait_for_charge(self, number: int, *, by: WorkerProcess) -> None:
        pk = get_order(number).pk
        self.workers.wait_until(
            f"the gateway has charged order {number}, and {by.label} waits for its answer",
            lambda: any(call["order"] == pk and call["pid"] == by.pid for call in gateway.calls()),
        )

    def wait_for_lease_expiry(self, job: UUID, what: str) -> None:
        """Wait until nobody holds a live lease on a job."""
        self.workers.wait_until(what, lambda: not Lease.objects.filter(pk=job).live(timezone.now()).exists())


def get_order(number: int) -> Order:
    """Return the n-th order."""
    return Order.objects.get(email=customer_email(number))


def receipt_job_id(number: int) -> UUID:
    """Return the id of the job that sends the n-th order's receipt."""
    job: UUID = Order.objects.values_list("receipt_job", flat=True).get(email=customer_email(number))
    return job


def customer_notice_job_id() -> UUID:
    """Return the id of the job that would tell the customer of the only parcel."""
    return Job.objects.get(name=tell_customer.job_name).pk


def survived_poison_job(worker: WorkerProcess, job: UUID) -> bool:
    """Return whether the worker has started and the poison job is dead-lettered."""
    started = WorkerRow.objects.filter(pid=worker.pid).exists()
    return started and get_job_state(job) is JobState.DEAD_LETTERED


def get_job_state(job: UUID) -> JobState:
    """Read a job's current state from the database."""
    return Job.objects.get(pk=job).job_state


def snapshot_job(job: UUID) -> list[Any]:
    """Return a job's row and its attempts, for comparison."""
    found = Job.objects.get(pk=job)
    return [*Job.objects.filter(pk=job).values(), *found.attempts.order_by("number").values()]


def print_next_steps(seconds: float) -> None:
    """Print what to read and try next."""
    command = "  " + os_compat.format_command([_shorten_path(sys.executable), _shorten_path(sys.argv[0])])
    print(f"""
All of this holds. It took {seconds:.0f} s.

Read
  example_project/shop/views.py      place_order: an order and its job in one transaction
  example_project/shop/jobs.py       handlers that may run twice, and one that stops on request
  django_backwave/store/fence.py     the fence that refuses a late report
  docs/guarantees.md                 what is promised, and the tests that hold it

Try
{command} shop

  The shop is then on http://localhost:8000/, with a worker. All of this on PostgreSQL:

  {os_compat.POSTGRES_HINT}""")


def _shorten_path(path: str) -> str:
    """Return a relative path if it is inside the working directory."""
    return os.path.relpath(path) if Path(os.path.abspath(path)).is_relative_to(Path.cwd()) else path
