"""A list that `each_batch()` repeats has the same idempotency key, and never a new row."""

import hashlib
import json

import pytest
from django.db import connection

from django_backwave import Snooze
from django_backwave.features.steps.loops.keyset import KeysetPager
from django_backwave.models import Mark
from tests.app.models import Account
from tests.features.steps.loops.support import create_accounts
from tests.features.steps.support import DAY

DUE = Account.objects.filter(cents=0)


class Bank:
    """Notes each call's rows by its idempotency key, and snoozes the job while it is closed."""

    def __init__(self, workflow, atomic):
        self.workflow, self.atomic = workflow, atomic
        self.calls, self.is_open = {}, False

    def handler(self, batch_size=3):
        def pay(context, accounts):
            self.calls.setdefault(context.idempotency_key(), []).append([each.pk for each in accounts])
            if not self.is_open:
                raise Snooze(60)

        return lambda context: context.each_batch(
            "book", DUE, lambda accounts: pay(context, accounts), batch_size=batch_size, atomic=self.atomic
        )

    def repeat_with(self, *, due, is_open):
        Account.objects.update(cents=1)
        Account.objects.filter(pk__in=due).update(cents=0)
        self.is_open = is_open
        self.workflow.run(DAY, limit=1)


@pytest.fixture(params=[False, True], ids=["plain", "atomic"])
def bank(request, plain_workflow):
    create_accounts(6)
    return Bank(plain_workflow, request.param)


def test_a_row_that_enters_the_filter_does_not_join_the_repeat(plain_workflow, bank):
    Account.objects.filter(pk=2).update(cents=1)
    plain_workflow.start(bank.handler())

    bank.repeat_with(due=range(1, 7), is_open=True)

    assert list(bank.calls.values()) == [[[1, 3, 4], [1, 3, 4]], [[5, 6]]]


def test_a_row_that_leaves_the_filter_keeps_the_key_and_never_returns_under_it(plain_workflow, bank):
    plain_workflow.start(bank.handler())

    bank.repeat_with(due=[1, 2, 4, 5, 6], is_open=False)
    bank.repeat_with(due=range(1, 7), is_open=True)

    assert list(bank.calls.values()) == [[[1, 2, 3], [1, 2], [1, 2]], [[4, 5, 6]]]
    assert plain_workflow.end == ("succeeded", 5)


def test_a_list_whose_rows_have_all_left_is_not_repeated(plain_workflow, bank):
    plain_workflow.start(bank.handler())

    bank.repeat_with(due=[4, 5, 6], is_open=True)

    assert list(bank.calls.values()) == [[[1, 2, 3]], [[4, 5, 6]]]


def test_a_row_that_leaves_just_before_the_first_call_never_joins_a_repeat(plain_workflow, monkeypatch):
    create_accounts(3)
    bank, read_rows = Bank(plain_workflow, atomic=True), KeysetPager.read_rows

    def take_row_out_and_read(*args):
        Account.objects.filter(pk=2).update(cents=1)
        return read_rows(*args)

    with monkeypatch.context() as patch:
        patch.setattr(KeysetPager, "read_rows", take_row_out_and_read)
        plain_workflow.start(bank.handler())
    bank.repeat_with(due=[1, 2, 3], is_open=True)

    assert list(bank.calls.values()) == [[[1, 3], [1, 3]]]


def test_a_new_batch_size_begins_after_the_repeated_list(plain_workflow, bank):
    plain_workflow.start(bank.handler())

    plain_workflow.deploy(bank.handler(batch_size=2))
    bank.repeat_with(due=range(1, 7), is_open=True)

    assert list(bank.calls.values()) == [[[1, 2, 3], [1, 2, 3]], [[4, 5]], [[6]]]


def test_a_list_that_was_not_recorded_keeps_the_key_that_its_rows_give_it(plain_workflow, bank):
    plain_workflow.start(bank.handler())
    detail = json.loads(Mark.objects.get().detail)
    del detail["batch"]
    Mark.objects.update(detail=json.dumps(detail))

    bank.repeat_with(due=[1, 2, 3], is_open=True)

    digest = hashlib.sha256(b'/book/[["1"],["2"],["3"]]/').hexdigest()[:27]
    assert bank.calls == {f"{plain_workflow.result.id}-{digest}": [[1, 2, 3], [1, 2, 3]]}


def test_a_list_that_always_fails_uses_up_its_attempts(plain_workflow, bank):
    runs = plain_workflow.start(
        lambda context: context.each_batch("book", DUE, lambda _: 1 / 0, atomic=bank.atomic), until=DAY
    )

    assert (len(runs), plain_workflow.end[0]) == (3, "dead-lettered")


def test_an_atomic_list_of_many_rows_is_read_inside_its_transaction(plain_workflow):
    accounts, calls = create_accounts(1200).select_for_update(), []

    def note_call(rows):
        calls.append(([each.pk for each in rows], connection.in_atomic_block))

    plain_workflow.start(
        lambda context: context.each_batch("book", accounts, note_call, batch_size=2000, atomic=True)
    )

    assert calls == [(list(range(1, 1201)), True)]
