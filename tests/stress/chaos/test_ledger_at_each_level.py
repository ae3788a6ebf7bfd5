"""Each deposit counts exactly once at each isolation level, while workers are killed and frozen."""

import signal
from collections import Counter
from contextlib import ExitStack

import pytest
from django.contrib.auth.models import Group

from django_backwave.core.policy import Backoff
from django_backwave.core.states import JobState
from django_backwave.models import Attempt, Job, Mark
from django_backwave.models.mark import PERMIT_NAME
from tests.app.models import Account, Entry
from tests.store.isolation_levels import STRICT_LEVELS, worker_environment
from tests.support.processes import wait_until
from tests.worker import support
from tests.worker.running.atomic_support import enqueue

pytestmark = [
    pytest.mark.only_on("postgres", "mysql"),
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
]

FAULTS, JOBS, ROWS, STEPS = 4, 10, 60, 20
DEPOSITS_PER_FAULT = JOBS + ROWS + STEPS


def enqueue_deposits(fault):
    options = {"max_attempts": 100, "backoff": Backoff(base=1, cap=1)}
    enqueue("strict.book_in_loop", fault, **options)
    enqueue("strict.book_in_steps", fault, STEPS, **options)
    for number in range(JOBS):
        enqueue("strict.book_in_job", fault * JOBS + number, **options)


def wait_for_deposits(count):
    wait_until(lambda: Entry.objects.count() >= count, what=lambda: Entry.objects.count())


@pytest.mark.parametrize("level", ["READ COMMITTED", *STRICT_LEVELS])
def test_each_deposit_counts_once(level):
    Account.objects.create(cents=0)
    Group.objects.bulk_create(Group(name=str(number)) for number in range(ROWS))
    environment = {"BACKWAVE_TEST_MODULES": "tests.worker.strict_handlers", **worker_environment(level)}

    with ExitStack() as workers:

        def start_worker():
            return workers.enter_context(
                support.worker(*support.SHORT_LEASE, "--concurrency", "3", **environment)
            )

        worker = start_worker()
        for fault in range(FAULTS):
            enqueue_deposits(fault)
            wait_for_deposits(fault * DEPOSITS_PER_FAULT + DEPOSITS_PER_FAULT // 3)
            worker.send(signal.SIGSTOP if fault % 2 else signal.SIGKILL)
            victim, worker = worker, start_worker()
            if fault % 2:
                # Thaw it once its jobs were handed on, so that its stale attempts run beside the new ones.
                name = victim.wait_for("action=worker_started").split("worker=")[1].split()[0]
                wait_until(lambda name=name: not Job.objects.filter(worker=name).exists())
                victim.send(signal.SIGCONT)
                victim.send(signal.SIGTERM)
            wait_until(lambda: not Job.objects.exclude(state=JobState.SUCCEEDED.value).exists())

    deposits = Counter(key.split()[0] for key in Entry.objects.values_list("key", flat=True))
    assert set(deposits.values()) == {1}
    assert len(deposits) == FAULTS * DEPOSITS_PER_FAULT
    assert Account.objects.get().cents == len(deposits)
    assert not Mark.objects.filter(name=PERMIT_NAME).exists()
    assert Attempt.objects.filter(outcome="abandoned").exists(), "no fault has hit a running job"
