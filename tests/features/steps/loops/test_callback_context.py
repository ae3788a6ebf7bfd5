"""An atomic loop's `on_commit` callbacks get their own row's context, and can still collect work."""

import operator
import threading
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial, reduce
from typing import NamedTuple

import pytest
from asgiref.local import Local
from django.db import transaction
from django.utils import timezone, translation

from tests.features.steps.loops.support import create_accounts, loop_over

ROWS = range(1, 31)

tenant = ContextVar("tenant", default=None)
collected = ContextVar("collected", default=())


class Money:
    def __init__(self, cents):
        self.cents = cents

    def __add__(self, other):
        return Money(self.cents + other.cents)


@dataclass(frozen=True)
class Statistics:
    cents: int


class Sums(NamedTuple):
    cents: int


#: Ways to keep a total: how to make the value from a number, and how to read the number.
TOTALS = {
    "number": (int, int),
    "money": (Money, operator.attrgetter("cents")),
    "dataclass": (Statistics, operator.attrgetter("cents")),
    "named tuple": (Sums, operator.attrgetter("cents")),
    "dict": (lambda cents: {"EUR": cents}, operator.itemgetter("EUR")),
}


def run_loop(workflow, function):
    """Run an atomic loop, and return the tenant that its handler has afterwards."""

    def handler(context):
        loop_over(create_accounts(len(ROWS)), lambda account: function(account.pk), atomic=True)(context)
        return tenant.get()

    workflow.start(handler)
    state, last_tenant = workflow.end
    assert state == "succeeded"
    return last_tenant


def test_each_callback_gets_its_rows_variable_and_the_handler_keeps_the_last(plain_workflow):
    mails = []

    def send_mail_after_commit(row):
        tenant.set(f"tenant {row}")
        transaction.on_commit(lambda: mails.append(tenant.get()))

    assert run_loop(plain_workflow, send_mail_after_commit) == "tenant 30"
    assert mails == [f"tenant {row}" for row in ROWS]


@pytest.mark.parametrize("tenant_id", ["ada", 7])
def test_a_callback_does_not_get_a_variable_that_only_a_later_row_sets(plain_workflow, tenant_id):
    mails = []

    def send_mail_after_commit(row):
        if row == 12:
            tenant.set(tenant_id)
        transaction.on_commit(lambda: mails.append(tenant.get()))

    run_loop(plain_workflow, send_mail_after_commit)

    assert mails == [None] * 11 + [tenant_id] * 19


def test_each_callback_gets_its_rows_language_and_time_zone(plain_workflow, settings):
    mails = []

    def send_mail():
        with translation.override("fr"):  # as a template's {% language %} does
            pass
        mails.append((translation.get_language(), timezone.get_current_timezone_name()))

    def send_mail_after_commit(row):
        if row % 6:
            translation.deactivate()
            timezone.deactivate()
        else:
            translation.activate("de")
            timezone.activate("Europe/Berlin")
        transaction.on_commit(send_mail)

    run_loop(plain_workflow, send_mail_after_commit)

    usual = (settings.LANGUAGE_CODE, settings.TIME_ZONE)
    assert mails == [usual if row % 6 else ("de", "Europe/Berlin") for row in ROWS]


@pytest.mark.parametrize("first_collected_row", [1, 10])
def test_work_that_rows_collect_for_a_callback_is_done_once(plain_workflow, first_collected_row):
    indexed = []

    def index_collected_rows():
        indexed.extend(collected.get())
        collected.set(())

    def collect(row):
        if row < first_collected_row:
            transaction.on_commit(bool)
        else:
            collected.set((*collected.get(), row))
            transaction.on_commit(index_collected_rows)

    run_loop(plain_workflow, collect)

    assert indexed == list(ROWS[first_collected_row - 1 :])


@pytest.mark.parametrize(
    ("empty", "add"),
    [
        ((), lambda rows, row: (*rows, row)),
        (frozenset(), lambda rows, row: rows | {row}),
        ({}, lambda rows, row: {**rows, row: "changed"}),
    ],
    ids=["tuple", "frozenset", "dict"],
)
@pytest.mark.parametrize("uses_asgiref", [False, True], ids=["ContextVar", "Local"])
def test_one_callback_per_transaction_reads_what_all_rows_have_added(
    plain_workflow, empty, add, uses_asgiref
):
    local, indexed, is_registered = Local(), [], False
    read = partial(getattr, local, "rows") if uses_asgiref else collected.get
    write = partial(setattr, local, "rows") if uses_asgiref else collected.set

    def index_collected_rows():
        nonlocal is_registered
        is_registered = False
        indexed.extend(read())

    def collect(row):
        nonlocal is_registered
        if not is_registered:
            is_registered = True
            write(empty)
            transaction.on_commit(index_collected_rows)
        write(add(read(), row))

    run_loop(plain_workflow, collect)

    assert sorted(indexed) == list(ROWS)


@pytest.mark.parametrize("counted_rows", [ROWS, ROWS[2::3]], ids=["all rows", "some rows"])
@pytest.mark.parametrize("has_other_callbacks", [False, True], ids=["alone", "beside others"])
@pytest.mark.parametrize("kind_of_total", TOTALS)
def test_one_callback_per_transaction_reads_the_whole_total(
    plain_workflow, counted_rows, has_other_callbacks, kind_of_total
):
    wrap, unwrap = TOTALS[kind_of_total]
    zero = wrap(0)
    total, totals, is_registered = ContextVar("total", default=zero), [], False

    def report_total():
        nonlocal is_registered
        is_registered = False
        totals.append(unwrap(total.get()))

    def count(row):
        nonlocal is_registered
        if has_other_callbacks:
            transaction.on_commit(bool)
        if row not in counted_rows:
            return
        if not is_registered:
            is_registered = True
            total.set(zero)
            transaction.on_commit(report_total)
        total.set(wrap(unwrap(total.get()) + 1))

    run_loop(plain_workflow, count)

    assert sum(totals) == len(counted_rows)


@pytest.mark.parametrize(("zero", "one"), [(0, 1), ("", "x")], ids=["number", "text"])
def test_a_total_that_a_callback_resets_is_complete_beside_other_callbacks(plain_workflow, zero, one):
    pending, totals = ContextVar("pending", default=zero), []

    def report_total():
        totals.append(pending.get())
        pending.set(zero)

    def count_from_the_fifth_row(row):
        transaction.on_commit(bool)
        if row >= 5:
            if not pending.get():
                transaction.on_commit(report_total)
            pending.set(pending.get() + one)

    run_loop(plain_workflow, count_from_the_fifth_row)

    assert reduce(operator.add, totals) == one * (len(ROWS) - 4)


@pytest.mark.parametrize("has_other_callbacks", [False, True], ids=["alone", "beside others"])
@pytest.mark.parametrize("added_by_tenth_rows", ["", "x"], ids=["flushing rows add nothing", "all rows add"])
def test_text_that_every_tenth_row_flushes_is_sent_once(
    plain_workflow, has_other_callbacks, added_by_tenth_rows
):
    pending, sent = ContextVar("pending", default=""), []

    def flush():
        sent.append(pending.get())
        pending.set("")

    def run_after_commit(callback):
        transaction.on_commit(lambda: callback())  # as with a decorator, all callbacks have the same code

    def add_text(row):
        pending.set(pending.get() + ("x" if row % 10 else added_by_tenth_rows))
        if has_other_callbacks:
            run_after_commit(bool)
        if row % 10 == 0:
            run_after_commit(flush)

    run_loop(plain_workflow, add_text)

    assert "".join(sent) == "x" * 27 + added_by_tenth_rows * 3


@pytest.mark.parametrize("kind_of_id", [int, str, lambda row: {"id": row}], ids=["number", "text", "dict"])
def test_callbacks_of_only_some_rows_get_their_own_rows_variable(plain_workflow, kind_of_id):
    mails = []

    def send_some_mails_after_commit(row):
        tenant.set(kind_of_id(row))
        if row % 4 == 1:
            transaction.on_commit(lambda: mails.append(tenant.get()))

    run_loop(plain_workflow, send_some_mails_after_commit)

    assert mails == list(map(kind_of_id, ROWS[::4]))


def test_each_callback_gets_its_rows_thread_local_value(plain_workflow):
    current, mails = threading.local(), []

    def send_mail_after_commit(row):
        current.tenant = row
        transaction.on_commit(lambda: mails.append(current.tenant))

    run_loop(plain_workflow, send_mail_after_commit)

    assert mails == list(ROWS)


def test_work_that_callbacks_collect_reaches_a_later_callback(plain_workflow):
    indexed = []

    def collect_after_commit(row):
        tenant.set(row)
        transaction.on_commit(lambda: collected.set((*collected.get(), tenant.get())))
        if row == ROWS[-1]:
            transaction.on_commit(lambda: indexed.extend(collected.get()))

    run_loop(plain_workflow, collect_after_commit)

    assert indexed == list(ROWS)


def test_a_callback_can_use_its_rows_token(plain_workflow, caplog):
    run_loop(plain_workflow, lambda row: transaction.on_commit(partial(tenant.reset, tenant.set(row))))

    assert "error_after_commit" not in caplog.text
