"""All or nothing: whatever happens between two writes of one transaction, neither or both are there."""

from __future__ import annotations

import signal

import pytest
from django.apps import apps
from django.db import connection

from django_backwave.store.database import failpoint
from tests.store.multi_write_transactions import encode_for_command_line, transactions_by_failpoint
from tests.support.processes import run_command, wait_until

pytestmark = pytest.mark.django_db(transaction=True)

#: On PostgreSQL these are one statement each.
PORTABLE = ("claim:", "settle:", "lane:")


class Crash(Exception):
    pass


def snapshot_database():
    """Return every byte of our tables and of the business."""
    models = [*apps.get_app_config("django_backwave").get_models(), *apps.get_app_config("app").get_models()]
    return {model.__name__: list(model._base_manager.order_by("pk").values()) for model in models}


def prepare_transaction(point):
    if connection.vendor == "postgresql" and point.startswith(PORTABLE):
        pytest.skip("only the portable engine has this failpoint")
    transaction = transactions_by_failpoint()[point]
    return transaction, transaction.prepare()


def test_every_in_transaction_failpoint_has_a_test_scenario():
    assert sorted(transactions_by_failpoint()) == sorted(failpoint.IN_TRANSACTION_POINTS)


def test_a_point_that_does_not_exist_cannot_be_armed():
    with pytest.raises(ValueError, match="no failpoint"):
        failpoint.arm("nowhere", bool)


@pytest.mark.parametrize("point", failpoint.IN_TRANSACTION_POINTS)
def test_exception_between_two_writes_rolls_back_both(point):
    """G5."""
    transaction, given = prepare_transaction(point)
    before = snapshot_database()

    def crash():
        raise Crash

    failpoint.arm(point, crash)
    try:
        with pytest.raises(Crash):
            transaction.run(given)
    finally:
        failpoint.disarm()
    assert snapshot_database() == before

    transaction.run(given)
    assert snapshot_database() != before


@pytest.mark.slow
@pytest.mark.parametrize("point", failpoint.IN_TRANSACTION_POINTS)
def test_sigkill_between_two_writes_rolls_back_both(point):
    """G2, G5: as the kernel's memory killer brings it; the database is left to clean up by itself."""
    transaction, given = prepare_transaction(point)
    before = snapshot_database()

    encoded = encode_for_command_line(given)
    code = f"from tests.store.multi_write_transactions import die_at; die_at({point!r}, {encoded!r})"
    child = run_command("shell", "--no-imports", "--command", code)

    assert child.code == -signal.SIGKILL, child
    assert snapshot_database() == before

    def changes():
        transaction.run(given)  # which passes over what is locked until the server has cleaned up
        return snapshot_database() != before

    wait_until(changes)
