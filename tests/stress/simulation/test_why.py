"""In the middle of simulated runs, `why()` must agree with what a real sweep and real claims then do."""

import pytest
from django.db import transaction

from django_backwave.core.states import READY
from django_backwave.models import Job
from django_backwave.monitoring.reads.why import explain_job
from django_backwave.store.claim import claim
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.maintenance import expire
from django_backwave.store.operate.pause import read_pauses
from django_backwave.store.reads import lookups
from tests.monitoring.why.support import register_live_worker
from tests.stress.simulation.database import ALIAS
from tests.stress.simulation.faults import Plan
from tests.stress.simulation.runs import run
from tests.stress.simulation.workload import NAMES, QUEUES
from tests.stress.simulation.world import World

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite", "postgres")]

SEEDS, EVERY = 5, 50
FREE = {"any-moment", "behind", "slots-busy", "not-known"}


def compare_reasons_with_claims(now):
    """Ask about every job, let a worker that serves everything take what it can, and return the codes."""
    here = {"using": ALIAS, "now": now}
    register_live_worker("witness", names=NAMES, **here)
    said = {
        pk: explain_job(pk, **here).reasons[0] for pk in Job.objects.using(ALIAS).values_list("pk", flat=True)
    }

    def having(*codes):
        return {pk for pk, reason in said.items() if reason.code in codes}

    assert {late.job_id for late in expire.expire_waiting(**here)} == having("expiring")
    # A job that was handed back has that reason both before and after it is due again.
    due_again = Job.objects.using(ALIAS).filter(pk__in=having("handed-back"), state=READY, due_at__lte=now)
    free = having(*FREE) | set(due_again.values_list("pk", flat=True))
    paused, taken = read_pauses(using=ALIAS), set()
    for queue in set(QUEUES) - paused.queues:
        order = ClaimRequest(queue, 100, 100, 60.0, skip_names=tuple(paused.names))
        for place, job in enumerate(claim.claim(order, worker="witness", **here).jobs):
            taken.add(job.job_id)
            if said[job.job_id].code in FREE:
                assert said[job.job_id].values.get("count", 0) == place
    assert taken - having("no-route") == free, "claims disagree"
    assert {each.key.job_id for each in expire.expire(jitter=lambda: 0.0, **here)} == having("lease-lapsed")
    return {reason.code for reason in said.values()}


def collect_reason_codes(database, monkeypatch):
    met, tick = set(), World._tick

    def checking(world, when):
        tick(world, when)
        if world.events % EVERY == 0 and not world.calls:
            database._passing = lambda _: None  # faults are for the simulated calls only
            with transaction.atomic(using=ALIAS):
                met.update(compare_reasons_with_claims(world.clock.instant))
                transaction.set_rollback(True, using=ALIAS)

    monkeypatch.setattr(World, "_tick", checking)
    for seed in range(SEEDS):
        assert run(Plan(seed, database.name), database).violation is None
    return met


def test_why_agrees_with_real_sweeps_and_claims(database, monkeypatch):
    assert collect_reason_codes(database, monkeypatch) >= {
        "any-moment",
        "behind",
        "later",
        "retry",
        "lease-lapsed",
    }


def test_simulation_detects_a_why_that_ignores_pauses(database, monkeypatch):
    monkeypatch.setattr(lookups, "pauses_of", lambda *_, **__: [])

    with pytest.raises(AssertionError, match="claims disagree"):
        collect_reason_codes(database, monkeypatch)
