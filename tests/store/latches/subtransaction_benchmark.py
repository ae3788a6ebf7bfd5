"""How enqueues in an open transaction slow others on PostgreSQL. Pytest collects this only where it is named.

It counts the server's transaction ids, so nothing else may use that server meanwhile.
"""

from contextlib import closing
from statistics import median
from timeit import repeat

import pytest
from django.db import connection, transaction

from django_backwave import enqueue_many
from tests.store.latches.handlers import render, step

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.only_on("postgres")]

ROUNDS, ROWS = 5, 100_000
CALLS = [((n,), {}) for n in range(100)]

#: Each gets a parent. The keys of CALLS exist only for the case that says so.
CASES = {
    "100 plain enqueues": lambda _: [step.enqueue(n) for n in range(100)],
    "60 enqueues with a key": lambda _: [render.enqueue(n) for n in range(60)],
    "100 enqueues with a key": lambda _: [render.enqueue(n) for n in range(100)],
    "100 enqueues with after": lambda parent: [step.using(after=parent).enqueue(n) for n in range(100)],
    "enqueue_many of 100 new keys": lambda _: enqueue_many(render, CALLS),
    "enqueue_many of 100 existing keys": lambda _: enqueue_many(render, CALLS),
    "enqueue_many of 100 jobs with after": lambda parent: enqueue_many(step.using(after=parent), CALLS),
}


def next_transaction_id(cursor):
    cursor.execute("SELECT txid_current()")
    return cursor.fetchone()[0]


def measure_subtransactions(case, parent, other):
    """Return the subtransactions of a case, and the seconds in which another session counts new rows."""
    other.execute("TRUNCATE counted")
    with transaction.atomic(), connection.cursor() as own:
        first = next_transaction_id(own)
        CASES[case](parent)
        used = next_transaction_id(other) - first - 1
        other.execute(
            f"DO $$ BEGIN FOR n IN 1..{ROWS} LOOP INSERT INTO counted VALUES (n); COMMIT; END LOOP; END $$"  # noqa: S608
        )
        seconds = min(repeat(lambda: other.execute("SELECT count(*) FROM counted"), number=1, repeat=15))
        transaction.set_rollback(True)
    return used, seconds


@pytest.mark.parametrize("case", CASES)
def test_only_single_enqueues_with_a_key_or_a_parent_use_a_subtransaction_each(case):
    parent = step.enqueue()
    if "existing" in case:
        enqueue_many(render, CALLS)

    with closing(connection.copy()) as session, session.cursor() as other:
        other.execute("CREATE TEMPORARY TABLE counted (n int)")
        used, seconds = zip(
            *(measure_subtransactions(case, parent, other) for _ in range(ROUNDS)), strict=True
        )

    print(f"\n{case}: {min(used)} subtransactions, {median(seconds) * 1000:.1f} ms")  # noqa: T201
    assert min(used) == int(case.split()[0]) if " enqueues with " in case else min(used) <= 2
