"""The examples on the page about loops are run as they stand there."""

from datetime import timedelta
from importlib.util import module_from_spec, spec_from_file_location
from unittest.mock import Mock

import pytest
from django.contrib.auth.models import User
from django.core.exceptions import ValidationError
from django.db import transaction

from django_backwave.testing import run_jobs, run_schedules
from tests.app.models import Entry
from tests.docs.code_blocks import DOCS, code_blocks

pytestmark = pytest.mark.django_db


def create_invoice(customer, day, cents):
    Entry.objects.create(key=f"{customer} {day}", value=cents)


@pytest.fixture
def shop(empty_registries, clock, monkeypatch, tmp_path):
    """Run the page's code, with users as customers and entries as invoices."""
    User.objects.bulk_create(User(username=f"user{number}", is_active=number < 3) for number in range(150))
    monkeypatch.setattr(User, "daily_cents", 99, raising=False)
    names = {
        "Customer": User,
        "Invoice": Mock(objects=Mock(create=create_invoice)),
        "ValidationError": ValidationError,
        "logger": Mock(),
        "requests": Mock(),
        "transaction": transaction,
    }
    # A schedule can only be declared by an import.
    path = tmp_path / "jobs.py"
    path.write_text("\n".join(block.code for block in code_blocks(DOCS / "loops.md")))
    spec = spec_from_file_location("shop.jobs", path)
    module = module_from_spec(spec)
    vars(module).update(names)
    spec.loader.exec_module(module)
    return module


def test_the_nightly_run_bills_each_active_customer_once_a_day(shop):
    results = run_schedules("shop.jobs.bill", until=timedelta(days=3), run=True)

    assert {result.output for result in results} == {3}
    assert Entry.objects.count() == 3 * len(results)


def test_billing_in_bulk_bills_each_active_customer(shop):
    shop.bill_in_bulk.enqueue("monday")

    assert (run_jobs()[0].result.output, Entry.objects.count()) == (3, 3)


def test_a_skipped_customer_leaves_no_invoice(shop):
    def bill_customer(customer):
        create_invoice(customer, "monday", 99)
        if not customer.is_active:
            raise ValidationError("no address")

    shop.bill_customer = bill_customer
    handler = """
@job(takes_context=True, steps=["bill"])
def bill_all(context):
    return context.each("bill", Customer.objects.all(), bill_or_skip, atomic=True)
"""
    exec(handler, vars(shop))  # noqa: S102
    shop.bill_all.enqueue()

    assert (run_jobs()[0].result.output, Entry.objects.count()) == (150, 3)


def test_a_429_closes_the_limit_and_repeats_only_its_batch(shop):
    put = shop.requests.put
    put.side_effect = [Mock(status_code=code, headers={"Retry-After": "60"}) for code in (200, 429, 200)]
    shop.upload_contacts.enqueue()
    second = shop.upload_contacts.enqueue()

    assert [run.outcome for run in run_jobs()] == ["snoozed"]
    second.cancel()
    run_jobs(until=timedelta(minutes=2))

    assert [len(call.kwargs["json"]) for call in put.call_args_list] == [100, 50, 50]


def test_each_customer_gets_one_job(shop):
    User.objects.filter(is_active=False).delete()
    shop.send_statements.enqueue()

    runs = run_jobs(replay=True)

    assert [run.name for run in runs].count("shop.jobs.send_statement") == 3
