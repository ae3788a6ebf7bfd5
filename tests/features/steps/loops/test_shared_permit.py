"""At a strict isolation level, rows and steps share a permit, and each still commits only under the lease."""

import math
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from django.db.models import F

from django_backwave import job
from django_backwave.core.states import JobState
from django_backwave.features.steps import marks
from django_backwave.models import Job, Mark
from django_backwave.models.mark import PERMIT_NAME
from django_backwave.store.common import permits
from django_backwave.store.database import failpoint
from django_backwave.store.maintenance.expire import expire_dead_worker
from django_backwave.testing import run_jobs
from django_backwave.testing.attempt import InlineAttempt
from tests.app.models import Account, Entry
from tests.docs.conftest import empty_registries  # noqa: F401
from tests.store.isolation_levels import STRICT_LEVELS, connected_at
from tests.support.factories import second_connection

pytestmark = [
    pytest.mark.only_on("postgres", "mysql"),
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("empty_registries"),
]

ROWS = 4


@pytest.fixture(params=STRICT_LEVELS)
def other(request, transactional_db, monkeypatch):
    """Put the test's connection at a strict level, and give an alias at READ COMMITTED."""
    monkeypatch.setattr(marks, "SHARE_PERMIT_SECONDS", math.inf)
    Account.objects.bulk_create(Account(cents=number) for number in range(ROWS))
    with second_connection() as alias, connected_at(request.param):
        yield alias
    failpoint.disarm()


@pytest.fixture(params=["loop", "steps"])
def book(request, other):
    """Give a function that runs one attempt, and calls its argument within the third transaction."""

    def run(during_third=lambda: None):
        def write(number):
            Entry.objects.create(key=str(number))
            if number == 2:
                during_third()

        def handler(context):
            if request.param == "loop":
                context.each("write", Account.objects.all(), lambda row: write(row.cents), atomic=True)
            else:
                for number in range(ROWS):
                    context.step(f"write:{number}", write, number, atomic=True)

        handler.__qualname__ = "handler"
        job(name="shop.book", takes_context=True, steps=["write"])(handler).enqueue()
        run_jobs(limit=1)

    return run


def committed_rows():
    return sorted(int(entry.key) for entry in Entry.objects.all())


def sweep(using):
    worker = Job.objects.using(using).get().worker
    return expire_dead_worker(worker, ordered=False, jitter=float, using=using)


def test_all_transactions_share_one_permit_which_ends_with_the_attempt(book):
    with mock.patch.object(permits, "grant", wraps=permits.grant) as grant:
        book()

    assert grant.call_count == 1
    assert committed_rows() == list(range(ROWS))
    assert not Mark.objects.filter(name=PERMIT_NAME).exists()


def test_an_old_permit_is_replaced(book, monkeypatch):
    monkeypatch.setattr(marks, "SHARE_PERMIT_SECONDS", 0.0)

    with mock.patch.object(permits, "grant", wraps=permits.grant) as grant:
        book()

    assert grant.call_count == ROWS


def test_nothing_commits_after_a_sweep_has_ended_the_lease(book, other):
    book(lambda: sweep(other))

    assert committed_rows() == [0, 1]


def test_nothing_commits_after_the_leases_end_even_before_a_sweep(book, monkeypatch):
    ends = [datetime.now(UTC) + timedelta(hours=1)]
    monkeypatch.setattr(InlineAttempt, "confirmed_lease_end", lambda *_: ends[-1])

    book(lambda: ends.append(datetime.now(UTC) - timedelta(hours=1)))

    assert committed_rows() == [0, 1]


def test_a_commit_in_flight_keeps_its_job(book, other):
    swept = []

    book(lambda: failpoint.arm("permit: used", lambda: swept.extend(sweep(other))))

    assert swept == []
    assert Job.objects.get().state == JobState.SUCCEEDED


def test_another_permit_with_the_same_id_lets_nothing_commit(book, other):
    def grant_again_after_failover():
        permit = Mark.objects.using(other).filter(name=PERMIT_NAME)
        permit_ids = list(permit.values_list("pk", flat=True))
        Mark.objects.using(other).filter(pk__in=permit_ids).update(
            begun_at=F("begun_at") + timedelta(seconds=1)
        )

    book(grant_again_after_failover)

    assert committed_rows() == [0, 1]


def write_entry(key):
    Entry.objects.create(key=key)


def step_around_a_failed_atomic_block(context):
    context.step("write:0", write_entry, "0", atomic=True)
    with suppress(ValueError), context.atomic():
        raise ValueError("The order is not complete yet.")
    context.step("write:1", write_entry, "1", atomic=True)


def test_a_step_after_a_failed_atomic_block_gets_a_new_permit(other):
    job(name="shop.book", takes_context=True, steps=["write"])(step_around_a_failed_atomic_block).enqueue()

    assert [each.outcome for each in run_jobs()] == ["succeeded"]
    assert committed_rows() == [0, 1]
