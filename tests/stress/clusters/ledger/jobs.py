"""Handlers note what they do in a file, so that the verdict does not depend on the database alone."""

import json
import os
import time
from datetime import timedelta

from django_backwave import Backoff, Limit, job, schedule
from tests.stress.clusters.ledger.models import Entry, Order
from tests.stress.clusters.verdict import AT_ONCE
from tests.support.processes import append_line

QUICK = Backoff(base=0.2, cap=1)


def note(what, **more):
    append_line(os.environ["LEDGER_NOTES"], json.dumps({"what": what, "at": time.monotonic(), **more}))


@job(atomic=True, backoff=QUICK)
def pay(ref):
    Entry.objects.create(ref=ref, kind="paid")


@job(takes_context=True, steps=["book"], backoff=QUICK)
def book(context, ref):
    context.step("book", lambda: Entry.objects.create(ref=ref, kind="booked").pk, atomic=True)


@job(takes_context=True, backoff=QUICK)
def part(context, ref, number):
    note("part", ref=ref, number=number, attempt=context.attempt)


@job(backoff=QUICK)
def total(ref):
    note("total", ref=ref)


@job(limit=Limit("ledger", at_once=AT_ONCE), backoff=QUICK)
def limited():
    note("in")
    time.sleep(0.03)
    note("out")


@job(key="once:{number}", backoff=QUICK)
def keyed(number):
    note("keyed", number=number)


@job(key="order:{ref}", unique_for="pending", backoff=QUICK)
def index(ref):
    note("index", ref=ref, version=Order.objects.get(pk=ref).version)


@job(takes_context=True, backoff=QUICK)
def label(context, ref):
    with context.once("print") as once:
        if once.first:
            note("label", ref=ref)


@job(backoff=QUICK)
def tick(at):
    note("tick")


schedule(tick, timedelta(seconds=1), occurrence="at", overlap=True, catch_up=1000)
