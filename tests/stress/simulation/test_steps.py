"""Steps, sleeps and events under all faults. BACKWAVE_TEST_SEEDS=1000 asks for more seeds."""

import os
from types import SimpleNamespace

import pytest

from django_backwave import add_ons
from django_backwave.features.steps.store import events
from django_backwave.features.steps.store import marks as steps
from django_backwave.models import Event
from django_backwave.store import fence
from django_backwave.store.running import marks
from django_backwave.store.settle import atomic
from tests.stress.simulation.faults import Plan
from tests.stress.simulation.runs import run

pytestmark = [pytest.mark.slow, pytest.mark.only_on("sqlite", "postgres")]

SITUATIONS = {
    *(f"step done: {word}" for word in ("plain", "atomic", "sleep", "paid")),
    *(f"step failed: {word}" for word in ("atomic", "paid")),
    "step refused by the fence: atomic",
    "failures reset by a step",
    "event rolled back",
    "woken for an event by the sweep",
}


def collect_covered_situations(database, seeds):
    seen = set()
    for seed in seeds:
        result = run(Plan(seed, database.name, steps=True), database)
        assert result.violation is None, (seed, result.violation, result.trace[-30:])
        seen |= result.situations.keys()
    return seen


def test_no_step_is_repeated_and_no_event_lost(database):
    """Two seeds that meet much. If a change makes them miss something, choose others."""
    assert SITUATIONS - collect_covered_situations(database, (4, 7)) == set()


def test_no_step_is_repeated_and_no_event_lost_with_more_seeds(database):
    collect_covered_situations(database, range(int(os.environ.get("BACKWAVE_TEST_SEEDS", "12"))))


def test_a_seed_replays(database):
    first, again = (run(Plan(6, database.name, steps=True), database) for _ in range(2))

    assert first.trace == again.trace


def guard_sql_without_expiry(now_sql):
    return fence.single_job_guard_sql(now_sql).replace(f"AND j.lease_expires_at > {now_sql}", "")


def reopen_all(job_ids, *, using):
    steps.step_marks(job_ids, using).update(done_at=None)
    return []


def commits_anyway(job, write, **given):
    return atomic.atomic_step_transaction(job, lambda *args: write(*args) or True, **given)


def newest_first(job_id, using):
    return Event.objects.using(using).filter(job_id=job_id).order_by("-pk")


def taken_at_once(job_id, names, *, using, real=events.oldest_event):
    if event := real(job_id, names, using=using):
        events.remove(event[0], using=using)
    return event


def a_second_short(now, until):
    return (until - now).total_seconds() - 1.0


#: The oracle, what is replaced and by what, and a seed that noticed it when this was written.
SABOTAGES = {
    "a mark without a fence": (
        "mark",
        "django_backwave.store.running.marks.fence",
        SimpleNamespace(single_job_guard_sql=lambda _: "j.id = %(id)s"),
        6,
    ),
    "a mark after the lease": (
        "mark",
        "django_backwave.store.running.marks.fence",
        SimpleNamespace(single_job_guard_sql=guard_sql_without_expiry),
        9,
    ),
    "marks are not read": ("done", "django_backwave.features.steps.store.marks.load", lambda *_, **__: [], 0),
    "a requeue opens all steps": (
        "done",
        "django_backwave.features.steps.store.marks.reopen_failed_steps",
        reopen_all,
        11,
    ),
    "a write commits without its mark": (
        "step-write",
        "django_backwave.features.steps.marks.atomic_step_transaction",
        commits_anyway,
        6,
    ),
    "an event stays": (
        "event",
        "django_backwave.features.steps.store.events.remove",
        lambda *_, **__: None,
        0,
    ),
    "an event goes before its mark": (
        "event",
        "django_backwave.features.steps.store.events.oldest_event",
        taken_at_once,
        0,
    ),
    "the newest event first": (
        "event",
        "django_backwave.features.steps.store.events.pending_events",
        newest_first,
        0,
    ),
    "an event is overlooked": (
        "event",
        "django_backwave.features.steps.store.events.oldest_event",
        lambda *_, **__: None,
        0,
    ),
    "no sweep of events": (
        "asleep",
        "django_backwave.features.steps.store.events.EventSweeper.sweep",
        lambda *_, **__: (False, False),
        1,
    ),
    "a wait is short": ("early", "django_backwave.features.steps.waits.seconds_between", a_second_short, 0),
}


@pytest.mark.only_on("postgres")  # on SQLite a lease can't end within an atomic step
@pytest.mark.parametrize(("oracle", "target", "broken", "first"), SABOTAGES.values(), ids=SABOTAGES)
def test_simulation_detects_an_injected_step_or_event_bug(
    database, monkeypatch, request, oracle, target, broken, first
):
    monkeypatch.setattr(target, broken)
    for cached in (marks._write_mark_sql, add_ons.load_hook):
        cached.cache_clear()
        request.addfinalizer(cached.cache_clear)
    plans = (Plan(seed, database.name, steps=True) for seed in range(first, first + 40))
    violations = (run(plan, database).violation for plan in plans)

    assert next(filter(None, violations)).oracle == oracle
