"""Handlers that write by the project's own alias, whichever their worker has.

Load with BACKWAVE_TEST_MODULES.
"""

from __future__ import annotations

from contextlib import suppress

from django.db import transaction

from django_backwave import job
from django_backwave.exceptions import NotOnce
from tests.app.models import Entry


@job(name="aliases.do_nothing")
def do_nothing() -> None:
    """Be enqueued by others."""


@job(name="aliases.write_and_fail_once", atomic=True, takes_context=True)
def write_and_fail_once(context) -> None:
    """Write and enqueue; only the second attempt succeeds."""
    Entry.objects.create(key=f"attempt {context.attempt}", value="written")
    do_nothing.enqueue()
    if context.attempt == 1:
        raise RuntimeError("after the write")


@job(name="aliases.write_and_fail_once_in_block", takes_context=True)
def write_and_fail_once_in_block(context) -> None:
    """Do the same in a block."""
    with context.atomic():
        write_and_fail_once.func(context)


@job(name="aliases.use_once_in_transaction", takes_context=True)
def use_once_in_transaction(context) -> str:
    """Ask for a mark within a transaction, which must be refused, and without one."""
    with context.once("charge") as effect:
        effect.result = "charged"
    with transaction.atomic():
        try:
            with context.once("refund"):
                return "begun"
        except NotOnce:
            return "refused"


@job(name="aliases.ignore_failed_write", atomic=True)
def ignore_failed_write() -> None:
    """Take no notice of a write that fails."""
    with suppress(Exception):
        Entry.objects.create(key="careless")


@job(name="aliases.enqueue_child", atomic=True)
def enqueue_child() -> None:
    """Only enqueue."""
    do_nothing.enqueue()


@job(name="aliases.write_to_other_database", atomic=True)
def write_to_other_database() -> None:
    """Read one database, and name the other for the write."""
    Entry.objects.using("other").create(key=f"beside {Entry.objects.count()}")
