"""Jobs that visit all rows of a table in transactions: with the context's loops, and with hand-written ones.

Each records number 0 at its start, and number 1 at its end.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from django.db import models, transaction

from benchmarks.project.models import Account, Charge, Voucher
from benchmarks.project.snapshot import hold_snapshot_if_asked
from benchmarks.timestamps import record_run
from django_backwave import GiveUp, JobContext, StepFailed, job

BATCH_SIZE = 500
INSERTS = os.environ.get("BENCH_LOOP_WORK") == "insert"


MODEL = Voucher if os.environ.get("BENCH_LOOP_KEYS") == "uuid" else Account


def visit(_row: models.Model) -> None:
    """Insert one row, or do nothing."""
    if INSERTS:
        Charge.objects.create(account_id=1)


def visit_all(rows: Sequence[models.Model]) -> None:
    """Visit each row."""
    for row in rows:
        visit(row)


@contextmanager
def timed() -> Iterator[None]:
    """Wait for the start gate, and record when the block has ended."""
    hold_snapshot_if_asked()
    record_run(0)
    yield
    record_run(1)


def read_pages() -> Iterator[list[models.Model]]:
    """Page through the table by primary key, with the position only in memory."""
    remaining = rows = MODEL.objects.order_by("pk")
    while page := list(remaining[:BATCH_SIZE]):
        yield page
        remaining = rows.filter(pk__gt=page[-1].pk)


@job(takes_context=True, steps=["visit"])
def each_loop(context: JobContext, _number: int) -> None:
    """Let the context give each row a transaction."""
    with timed():
        context.each("visit", MODEL.objects.all(), visit, atomic=True)


@job(takes_context=True, steps=["visit"])
def each_batch_loop(context: JobContext, _number: int) -> None:
    """Let the context give each list of rows a transaction."""
    with timed():
        context.each_batch("visit", MODEL.objects.all(), visit_all, batch_size=BATCH_SIZE, atomic=True)


@job(takes_context=True, steps=["visit"])
def listing_loop(context: JobContext, _number: int) -> None:
    """Stop at the first row, so that only the count and the list of keys are measured."""

    def stop(_row: models.Model) -> None:
        raise GiveUp("All keys are listed.")

    with timed(), suppress(StepFailed):
        context.each("visit", MODEL.objects.all(), stop)


@job
def row_by_row_loop(_number: int) -> None:
    """Give each row a transaction by hand."""
    with timed():
        for page in read_pages():
            for row in page:
                with transaction.atomic():
                    visit(row)


@job
def page_by_page_loop(_number: int) -> None:
    """Give each page a transaction by hand."""
    with timed():
        for page in read_pages():
            with transaction.atomic():
                visit_all(page)
