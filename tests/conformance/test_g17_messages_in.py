"""G17: within the window a message's effect happens once, and it is acked only after that is committed."""

from datetime import timedelta

import pytest
from django.db import transaction

from django_backwave import first_time
from django_backwave.amqp.store import inbox
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.amqp.support import (  # noqa: F401
    Crash,
    crashing_at,
    make_delivery,
    payments,
    recorded_payments,
    with_and_without_batch,
)
from tests.store.races import race_in_rounds
from tests.support.factories import second_connection

# ruff: noqa: F811
pytestmark = [pytest.mark.guarantee("G17"), pytest.mark.django_db(transaction=True)]


@pytest.mark.usefixtures("with_and_without_batch")
def test_duplicate_message_is_acked_without_effect(payments):
    payments.apply(make_delivery(1), make_delivery(2), make_delivery(1))
    payments.apply(make_delivery(2), make_delivery(3), make_delivery(1, redelivered=True))

    assert (recorded_payments(), len(payments.acked)) == ([1, 2, 3], 6)


def test_each_message_is_committed_and_acked_before_the_next_one_begins(payments):
    seen = []

    with second_connection() as other:
        payments.then = dict.fromkeys(
            range(3), lambda: seen.append((recorded_payments(other), len(payments.acked)))
        )
        payments.apply(*map(make_delivery, range(3)))

    assert seen == [([], 0), ([0], 1), ([0, 1], 2)]


@pytest.mark.usefixtures("with_and_without_batch")
def test_an_ack_follows_the_commit_of_the_effect_or_of_the_job(payments):
    payments.fail(2)
    committed = {}

    def ack(deliveries):
        for each in deliveries:
            committed[each.message.id] = recorded_payments(other), Job.objects.using(other).count()

    with second_connection() as other:
        payments.apply(make_delivery(1), make_delivery(2), make_delivery(3), ack=ack)

    assert committed == {"m1": ([1], 0), "m2": ([1], 1), "m3": ([1, 3], 1)}


@pytest.mark.parametrize(("point", "jobs"), [("receive: committed", 0), ("hand over: committed", 1)])
def test_a_message_whose_ack_was_lost_has_one_effect(payments, point, jobs):
    payments.fail(*[1] * jobs)
    with crashing_at(point), pytest.raises(Crash):
        payments.apply(make_delivery(1))
    payments.then.clear()
    assert payments.acked == []

    payments.apply(make_delivery(1, redelivered=True))
    run_jobs()

    assert (recorded_payments(), Job.objects.count(), len(payments.acked)) == ([1], jobs, 1)


@pytest.mark.usefixtures("with_and_without_batch")
def test_concurrent_consumers_apply_a_duplicate_message_once(payments):
    def consume(order):
        return lambda round: payments.apply(*(make_delivery(20 * round + n) for n in range(20)[::order]))

    race_in_rounds(3, consume(1), consume(-1))

    assert (sorted(recorded_payments()), Job.objects.count(), payments.pauses) == (list(range(60)), 0, [])


def test_message_is_deduplicated_until_its_inbox_row_is_pruned(payments, clock):
    week = timedelta(days=7)
    payments.apply(make_delivery(1))
    for step, expected in [(week, [1]), (timedelta(seconds=1), [1, 1])]:
        clock.advance(step)
        inbox.prune(keep=week.total_seconds(), using="default")
        payments.apply(make_delivery(1))
        assert recorded_payments() == expected


def test_first_time_is_true_for_the_one_transaction_that_commits():
    with pytest.raises(Crash), transaction.atomic():
        assert first_time("stripe", "evt_1")
        raise Crash

    def hook(_):
        with transaction.atomic():
            return first_time("stripe", "evt_1")

    assert sorted(race_in_rounds(1, hook, hook)) == [[False], [True]]
