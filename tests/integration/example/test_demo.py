"""`manage.py demo` runs as a newcomer runs it, and does not say that all is well when it is not."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.integration.example.commands import run_python

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite", "postgres")]


def find_table_row(output: str, start: str) -> str:
    """Return the line of the table that starts so, without the spaces between its columns."""
    [found] = re.findall(rf"^{start}.*", output, re.MULTILINE)
    return " ".join(str(found).split())


def test_demo_reports_no_lost_jobs_and_no_double_charges() -> None:
    done = run_python("example_project/manage.py", "demo")

    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr == ""
    assert "20 orders placed: 19 committed, 1 rolled back" in done.stdout
    assert "0 jobs lost" in done.stdout
    assert "0 orders charged twice" in done.stdout
    assert re.search(r"19 orders charged, by \d+ calls of which \d+ were repeats", done.stdout)
    assert "outcome=stale" in done.stdout
    assert "refused=succeeded" in done.stdout
    assert "2 calls, 1 key A was killed" in find_table_row(done.stdout, r"7 +send_receipt +succeeded")
    assert "2 calls, 1 key B was frozen" in find_table_row(done.stdout, r"12 +send_receipt +succeeded")
    assert "rolled back" in find_table_row(done.stdout, r"13 +- ")
    assert "cancelled" in find_table_row(done.stdout, r"3 +pack_parcel")
    assert "cancelled" in find_table_row(done.stdout, r"3 +tell_customer")
    assert "dead-lettered 1 abandoned D1" in find_table_row(done.stdout, r"5 +print_label")
    assert "3 abandoned D3" in done.stdout
    assert "1 abandoned E - not atomic: twice in the ledger" in find_table_row(done.stdout, r"9 +take_twice")
    assert "1 abandoned F - atomic: once in the ledger" in find_table_row(done.stdout, r"10 +take_once")
    assert [line for line in done.stdout.splitlines() if len(line) > 100] == []


FAULTS = {
    "a lost job": ("order.receipt_job = new_id(); order.save()", "have no receipt"),
    "an order charged twice": ('charge("other key")', "charged twice"),
    "an order not charged": ('Order.objects.update(receipt="")', "were not charged"),
    "an order that does not exist": ('charge("k2", order=999)', "does not exist was charged"),
    "no repeat": ("calls.pop(); calls.pop()", "shown nothing"),
    "an outcome recorded twice": ("attempt(2)", "succeeded twice"),
    "nothing": ("pass", ""),
}

SUMS = """
import sys, django; django.setup()
from unittest import mock
from django.utils import timezone
from django_backwave import JobState
from django_backwave.base.ids import new_id
from django_backwave.models import Attempt, Job
from shop import gateway
from harness.processes import isolated_environment
from harness.report import print_and_check_totals
from harness.console import DemoFailed
from shop.jobs import send_receipt
from shop.models import Order

def charge(key, order=None):
    if order is None:
        order = Order.objects.get().pk
    gateway.charge(key=key, order=order, amount=1, attempt=1)

def attempt(number):
    Attempt.objects.create(
        job_id=order.receipt_job, number=number, outcome="succeeded", finished_at=timezone.now()
    )

with isolated_environment():
    order = Order.objects.create(email="a@example.com", item="lamp", amount=1, receipt="R-1")
    order.receipt_job = send_receipt.enqueue(order.pk).id
    order.save()
    Job.objects.update(state=JobState.SUCCEEDED)
    attempt(1)
    for _ in range(3):
        charge("key")
    calls = gateway.calls()
    {fault}
    fresh = {fault!r}.startswith("calls")
    with mock.patch.object(gateway, "calls", (lambda: calls) if fresh else gateway.calls):
        try:
            print_and_check_totals(placed=1, rolled_back=0)
        except DemoFailed as error:
            print("refused:", error)
"""


@pytest.mark.only_on("sqlite")  # they are additions
@pytest.mark.parametrize("fault", FAULTS)
def test_demo_summary_detects_each_injected_fault(fault: str) -> None:
    code, complaint = FAULTS[fault]

    done = run_python("-c", SUMS.replace("{fault!r}", repr(code)).replace("{fault}", code))

    assert done.returncode == 0, done.stderr
    refusals = [line for line in done.stdout.splitlines() if line.startswith("refused: ")]
    assert len(refusals) == bool(complaint)
    assert all(complaint in line for line in refusals)


FREEZES = """
import os, django; django.setup()
from django.db import transaction
from django_backwave.models import Attempt
from harness.processes import Workers, isolated_environment
from shop.jobs import tell_buyers

# On a shared core the worker's threads stop late, as on a busy machine.
if hasattr(os, "sched_setaffinity"):
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])

with isolated_environment() as folder:
    workers = Workers(folder)
    try:
        worker = workers.start("busy", "--queue", "prices", "--poll", "0.1")
        for _ in range(20):
            attempts = Attempt.objects.count()
            with transaction.atomic():
                for _ in range(50):
                    tell_buyers.enqueue("north")
            workers.wait_until("the worker writes", lambda: Attempt.objects.count() > attempts)
            worker.freeze()
            has_stopped = os.waitid(os.P_PID, worker.pid, os.WSTOPPED | os.WNOHANG)
            assert has_stopped, "a thread still runs, and can take the lock"
            tell_buyers.enqueue("south")  # needs the lock
            worker.thaw()
    finally:
        workers.kill_all()
"""


@pytest.mark.only_on("sqlite")
def test_a_frozen_worker_never_keeps_sqlites_write_lock() -> None:
    done = run_python("-c", FREEZES)

    assert done.returncode == 0, done.stdout + done.stderr


def test_a_folder_that_is_there_is_not_overwritten(tmp_path: Path) -> None:
    done = run_python("example_project/manage.py", "demo", "--keep", str(tmp_path))

    assert done.returncode == 1
    assert "takes a new folder" in done.stderr
