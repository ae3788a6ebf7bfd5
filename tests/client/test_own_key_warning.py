"""A handler whose enqueue only returns its own job is told so in the log."""

from datetime import date
from decimal import Decimal
from unittest.mock import Mock

import pytest
from django.utils.functional import SimpleLazyObject

from django_backwave import job
from django_backwave.testing import run_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.filterwarnings("error")]

next_calls = []


@job(takes_context=True, key="bill:{day}")
def bill(context, day, after=0):
    if next_calls:
        bill.enqueue(**next_calls.pop())


@pytest.mark.parametrize(
    ("call", "is_logged"),
    [
        ({"day": "monday", "after": 500}, True),
        ({"day": "monday"}, False),
        ({"day": "monday", "after": 0}, False),
        ({"day": "tuesday", "after": 500}, False),
    ],
)
def test_only_the_own_key_with_other_arguments_is_logged(caplog, call, is_logged):
    next_calls[:] = [call]
    bill.enqueue("monday")
    bill.enqueue("tuesday")

    run_jobs()

    assert ("kind=own_key" in caplog.text) == is_logged


def test_an_enqueue_after_the_handler_has_ended_is_not_logged(caplog):
    bill.enqueue("monday")
    run_jobs()

    bill.enqueue("monday", after=500)

    assert "kind=own_key" not in caplog.text


@job(key="report:{day}")
def report(day, formats=("pdf",), fee=Decimal(1), render=print, **extra):
    report.enqueue(day=day, **next_calls.pop())


@pytest.mark.parametrize(
    ("call", "is_logged"),
    [
        ({}, False),
        ({"formats": ("pdf",), "fee": Decimal(1)}, False),
        ({"fee": Decimal(2)}, True),
        ({"render": None}, True),
        ({"page": 2}, True),
    ],
)
def test_typed_arguments_and_defaults_are_compared_by_value(caplog, call, is_logged):
    next_calls[:] = [call]
    report.enqueue(date(2027, 1, 1))

    run_jobs()

    assert ("kind=own_key" in caplog.text) == is_logged


load_default_shop = Mock(side_effect=LookupError("no shop is configured"))


@job(key="sync")
def sync_shop(shop=SimpleLazyObject(load_default_shop)):  # noqa: B008 - lazy, so it runs nothing yet
    sync_shop.enqueue(shop=7)


def test_a_lazy_default_is_not_evaluated():
    sync_shop.enqueue()

    assert [each.outcome for each in run_jobs()] == ["succeeded"]
    load_default_shop.assert_not_called()
