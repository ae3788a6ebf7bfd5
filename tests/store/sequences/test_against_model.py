"""Random operations against a model: a sequence is a list, of which only the first job may run."""

import os
from contextlib import closing
from datetime import timedelta
from random import Random

import pytest
from django.db import connection, transaction
from django.utils import timezone

from django_backwave import enqueue_many, operations
from django_backwave.core.states import PENDING
from django_backwave.models import Job, JobSequence, SequenceEntry
from django_backwave.operations import DeleteResult, RequeueResult
from django_backwave.store.latches.queries import WAITS_FOR_OTHER_JOBS
from django_backwave.store.maintenance import expire, retention
from django_backwave.testing import run_jobs
from tests.store.sequences.support import ERRORS, atomic, limited, plain, planned_errors, run_in_thread, sweep
from tests.store.snapshots import use_repeatable_read

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]

WEIGHTS = {"enqueue": 4, "rollback": 1, "run": 7, "cancel": 2, "discard": 1, "requeue": 3}
WEIGHTS |= {"expire": 1, "prune": 0.5, "run_now": 2, "sweep": 1}


class SequenceReferenceModel:
    def __init__(self, seed):
        self.random = Random(seed)
        self.lines = {customer: [] for customer in "abc"}
        self.customer, self.state = {}, {}

    def heads(self, *states):
        return {line[0] for line in self.lines.values() if line and self.state[line[0]] in states}

    def one(self, *states):
        found = [id for id, state in self.state.items() if state in states]
        return self.random.sample(found, min(1, len(found)))

    def move(self, id, state):
        line, self.state[id] = self.lines[self.customer[id]], state
        if state in ("cancelled", "gone"):
            line[:] = [each for each in line if each != id]
        elif id not in line:
            line.append(id)

    def _enqueued(self):
        task = self.random.choice([plain, atomic, limited])
        if self.random.random() < 0.3:
            return enqueue_many(task, [((each,), {}) for each in self.random.choices("abc", k=3)])
        key = self.random.choice([None, str(self.random.random())])
        return [task.using(key=key).enqueue(self.random.choice("abc"))]

    def enqueue(self):
        for result in self._enqueued():
            self.customer[result.id] = result.args[0]
            self.move(result.id, "due")

    def rollback(self):
        with transaction.atomic():
            self._enqueued()
            operations.requeue(self.one("cancelled", "dead"))
            transaction.set_rollback(True)

    def run(self):
        fate = self.random.choice([*ERRORS, None, None, None])
        planned_errors[:] = [fate] if fate else []
        runs = run_jobs(limit=1, raise_errors=False)
        planned_errors.clear()
        assert bool(runs) == bool(self.heads("due"))
        for run in runs:
            assert run.result.id in self.heads("due")
            self.move(run.result.id, {None: "gone", "dead": "dead", "skip": "cancelled"}.get(fate, "later"))

    def _operate(self, operation, among, state):
        for id in self.one(*among):
            # An old snapshot may show a job as its own key's unfinished generation, and the requeue says so.
            if RequeueResult.KEY_BUSY not in operation([id]).values():
                self.move(id, state)

    def cancel(self):
        self._operate(operations.cancel, ["due", "later"], "cancelled")

    def discard(self):
        self._operate(operations.discard, ["dead"], "cancelled")

    def requeue(self):
        self._operate(operations.requeue, [self.random.choice(["dead", "cancelled"])], "due")

    def run_now(self):
        self._operate(operations.run_now, [self.random.choice(["due", "later"])], "due")

    def delete(self):
        for id in self.one("due", "later", "dead", "cancelled"):
            if self.state[id] in ("due", "later"):
                operations.cancel([id])
                self.move(id, "cancelled")
            if DeleteResult.DELETED in operations.delete([id]).values():  # an old snapshot may hide the job
                self.move(id, "gone")

    def expire(self):
        for id in self.one("due", "later"):
            Job.objects.filter(pk=id).update(expires_at=timezone.now() - timedelta(seconds=1))
            expire.expire_waiting(using="default")
            self.move(id, "cancelled")

    def prune(self):
        retention.prune(keep_done=0, keep_dead=0, using="default", now=timezone.now() + timedelta(days=9))
        for id, state in list(self.state.items()):
            if state == "cancelled" or (state == "dead" and self.lines[self.customer[id]] == [id]):
                self.move(id, "gone")

    def take_steps(self, weights, count):
        steps = self.random.choices(list(weights), list(weights.values()), k=count)
        for step in steps:
            getattr(self, step)()
        return steps

    def drain(self):
        while any(self.lines.values()):
            for step in (self.discard, self.run_now, self.run):
                step()
        sweep()

    def sweep(self):
        sweep()
        assert unblocked_job_ids() == self.heads("due", "later")


def unblocked_job_ids():
    return {str(job.pk) for job in Job.objects.filter(state__in=PENDING).exclude(WAITS_FOR_OTHER_JOBS)}


@pytest.mark.parametrize("seed", range(int(os.environ.get("BACKWAVE_TEST_SEEDS", "1"))))
def test_random_operations_unblock_only_first_jobs_and_all_sequences_drain(seed):
    model = SequenceReferenceModel(seed)
    for step in model.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=200):
        getattr(model, step)()
        assert unblocked_job_ids() <= model.heads("due", "later"), step
    model.drain()
    assert (SequenceEntry.objects.count(), JobSequence.objects.count()) == (0, 0)


@pytest.mark.only_on("mysql")
@pytest.mark.parametrize("whole_session", [False, True], ids=["set_transaction", "set_session"])
@pytest.mark.parametrize("seed", range(int(os.environ.get("BACKWAVE_TEST_SEEDS", "2"))))
def test_random_transactions_with_old_snapshots_unblock_only_first_jobs_and_strand_none(seed, whole_session):
    model = SequenceReferenceModel(seed)
    by_others = {"enqueue": 3, "run": 4, "cancel": 3, "requeue": 2, "expire": 1, "delete": 1, "sweep": 1}
    in_transaction = {"enqueue": 2, "cancel": 3, "requeue": 3, "discard": 1, "delete": 2, "run_now": 1}
    for _ in range(40):
        with closing(connection), connection.cursor() as cursor:
            use_repeatable_read(cursor, snapshot_isolation=False, whole_session=whole_session)
            with transaction.atomic():
                Job.objects.count()  # starts the snapshot
                unseen_steps = run_in_thread(model.take_steps, by_others, 4)
                own_steps = model.take_steps(in_transaction, 2)
        assert unblocked_job_ids() <= model.heads("due", "later"), (unseen_steps, own_steps)
        entries = set(SequenceEntry.objects.values_list("sequence_id", flat=True))
        assert entries <= set(JobSequence.objects.values_list("pk", flat=True)), (unseen_steps, own_steps)
        model.sweep()
    model.drain()
    assert (SequenceEntry.objects.count(), JobSequence.objects.count()) == (0, 0)
