"""Three interleavings between the aliases `default` and `second`, each forced ten times.

A race prepares, yields, runs, and yields a question whose answer must be true once the sweeps have run.
"""

from collections import Counter
from uuid import uuid4

from django.db import DatabaseError, connections, transaction

from django_backwave import JobState
from django_backwave.models import Job
from django_backwave.store.database import failpoint
from django_backwave.store.latches.stranded_children import StrandedChildScan
from django_backwave.store.latches.sweep import LatchSweeper
from tests.stress.clusters.ledger import jobs, orders
from tests.stress.clusters.ledger.models import Entry, Order
from tests.support import factories
from tests.support.processes import wait_until

FIRST, SECOND = "default", "second"


def run() -> dict[str, Counter[str]]:
    """Return for each race how often it ended in which way."""
    races = (two_last_parents, child_while_its_parent_ends, key_returns_a_job_that_starts)
    return {race.__name__: Counter(_run_race(race) for _ in range(10)) for race in races}


def two_last_parents(ref):
    parents = [jobs.part.using(queue_name=side + ref).enqueue(ref, 0) for side in "ab"]
    child = jobs.total.using(after=parents).enqueue(ref)
    yield
    [first], [second] = _claim_job("a" + ref, FIRST), _claim_job("b" + ref, SECOND)
    failpoint.arm("unblock: children freed", lambda: (failpoint.disarm(), _complete_job(second, SECOND)))
    _complete_job(first, FIRST)
    yield lambda: _is_ready(child)


def child_while_its_parent_ends(ref):
    parent = jobs.part.using(queue_name=ref).enqueue(ref, 0)
    jobs.total.using(after=parent).enqueue(ref)
    yield
    with transaction.atomic():
        child = jobs.total.using(after=parent).enqueue(ref)
        taken = _claim_job(ref, SECOND)
    [job] = taken or _claim_job(ref, SECOND)
    _complete_job(job, SECOND)
    yield lambda: _is_ready(child)


def key_returns_a_job_that_starts(ref):
    def work():
        return [Order.objects.using(SECOND).get(pk=ref).version for _ in _claim_job(ref, SECOND)]

    Order.objects.create(ref=ref)
    jobs.index.using(queue_name=ref).enqueue(ref)
    yield
    with transaction.atomic():
        orders.edit(ref, queue=ref)
        seen = work()
    yield lambda: 1 in seen + work()


def _run_race(race) -> str:
    steps = race(uuid4().hex[:12])
    next(steps)
    _wait_for_replication()
    try:
        question = next(steps)
    except DatabaseError:
        failpoint.disarm()
        connections.close_all()
        return "refused"
    _wait_for_replication()
    LatchSweeper().sweep(using=FIRST)
    stranded = StrandedChildScan().step(using=FIRST)
    _wait_for_replication()
    if not question():
        return "silently wrong"
    return "freed by the sweep" if stranded else "right"


def _wait_for_replication() -> None:
    """Wait until each node has applied what the other has committed."""
    for source, target in ((FIRST, SECOND), (SECOND, FIRST)):
        entry = Entry.objects.using(source).create(ref=uuid4().hex)
        wait_until(Entry.objects.using(target).filter(ref=entry.ref).exists)


def _claim_job(queue, using):
    return factories.claim(queue, 1, worker=using, lease=600.0, using=using)


def _complete_job(job, using) -> None:
    factories.settle_reports(factories.make_report(job), worker=using, now=None, using=using)


def _is_ready(child) -> bool:
    return Job.objects.get(pk=child.id).state == JobState.READY
