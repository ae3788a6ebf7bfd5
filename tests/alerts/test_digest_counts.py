"""Each number in a digest is the truth, or says that it is a lower bound."""

import re
from functools import partial

import pytest

from django_backwave import JobState, operations
from django_backwave.core.latches import BLOCKING, HOLD
from django_backwave.models import Job, Latch
from django_backwave.monitoring import needs_attention
from django_backwave.monitoring.reads import metrics
from django_backwave.monitoring.reads.metrics import Metrics, ReadBounds
from django_backwave.monitoring.reads.waits import stuck_children
from tests.monitoring.support import add_to_tally, dead_letter_id
from tests.monitoring.why.support import register_live_worker
from tests.store.latches.support import FATAL, enqueue_job, enqueue_jobs, finish_job, sweep
from tests.support.factories import claimed_job

pytestmark = pytest.mark.django_db(transaction=True)


def chain(parent, length):
    for _ in range(length):
        parent = enqueue_job(parent)


def diamond(parent):
    enqueue_job(enqueue_jobs(3, parent))


def fan_of_fans(parent):
    for child in enqueue_jobs(2, parent):
        enqueue_jobs(3, child)


def with_other_endings(parent):
    """Only the last two wait: a parent that is still waiting holds even a child that would run anyway."""
    enqueue_job(enqueue_job(parent, if_failed="cancel"))
    enqueue_job(parent, if_failed="run_anyway")
    enqueue_job(enqueue_job(parent), if_failed="run_anyway")


def next_problem_for_rule(inbox, rule):
    *_, digest = inbox.minutes(2)
    [found] = (each for each in digest.problems if each.rule == rule)
    assert found.text in digest.text
    return found


def blocked_jobs_text(inbox):
    return re.search(r"wait because of it: (.*)\.", next_problem_for_rule(inbox, "given-up").text)[1]


def set_read_bounds(monkeypatch, **bounds):
    monkeypatch.setattr(metrics, "ReadBounds", partial(ReadBounds, **bounds))


@pytest.mark.parametrize(
    ("workflow", "waiting"),
    [(partial(chain, length=5), 5), (diamond, 4), (fan_of_fans, 8), (with_other_endings, 2)],
    ids=["chain", "diamond", "fan of fans", "other endings"],
)
def test_waiting_count_includes_all_descendants_of_a_dead_letter(inbox, workflow, waiting):
    workflow(parent := enqueue_job())
    finish_job(parent, FATAL), sweep()

    assert blocked_jobs_text(inbox) == str(waiting)
    assert Job.objects.filter(state=JobState.WAITING).count() == waiting


def test_digest_count_is_a_lower_bound_for_a_long_chain(inbox, monkeypatch):
    monkeypatch.setattr(stuck_children, "MAX_WORKFLOW_LEVELS", 3)
    chain(parent := enqueue_job(), 5)
    finish_job(parent, FATAL)

    assert blocked_jobs_text(inbox) == "3+"


def test_children_with_several_dead_parents_give_a_lower_bound(inbox, monkeypatch):
    """The bound is on latches, so it may be reached with fewer jobs than that."""
    monkeypatch.setattr(needs_attention, "MAX_ROWS_READ", 6)
    parents = [enqueue_job(), enqueue_job(), enqueue_job()]
    enqueue_jobs(3, parents[:2]), enqueue_jobs(2, parents[2])
    for parent in parents:
        finish_job(parent, FATAL)

    assert blocked_jobs_text(inbox) in ("3+", "4+", "5+")


def test_waiting_count_is_a_lower_bound_if_dead_letters_exceed_the_read_limit(inbox, monkeypatch):
    monkeypatch.setattr(metrics, "MAX_ROWS_READ", 2)
    for parent in [enqueue_job(), enqueue_job(), enqueue_job()]:
        enqueue_job(parent), finish_job(parent, FATAL)

    assert blocked_jobs_text(inbox) == "2+"


@pytest.mark.parametrize(("most", "shown", "count"), [(10, "3", (3, False)), (2, "2+", (2, True))])
def test_dead_letter_count_is_a_lower_bound_above_the_read_limit(inbox, monkeypatch, most, shown, count):
    monkeypatch.setattr(metrics, "MAX_ROWS_READ", most)
    dead_letter_id(), dead_letter_id(), dead_letter_id()

    found = next_problem_for_rule(inbox, "given-up")

    assert (found.text.split()[0], (found.count, found.at_least)) == (shown, count)


def enqueue_children_of_cancelled_job(number):
    held = enqueue_jobs(number, parent := enqueue_job())
    operations.cancel([parent.id])
    Latch.objects.update(if_failed=HOLD), Job.objects.filter(pk=parent.id).update(latching=BLOCKING)
    return held


def test_the_jobs_behind_held_jobs_are_counted(inbox):
    chain(enqueue_children_of_cancelled_job(2), 3)

    found = next_problem_for_rule(inbox, "held")

    assert found.text == (
        "2 jobs of the queue default wait for a failed job. Further jobs that wait behind them: 3."
    )
    assert (found.count, found.at_least) == (2, False)


def test_too_many_held_jobs_give_a_lower_bound(inbox, monkeypatch):
    set_read_bounds(monkeypatch, waiting=2)
    enqueue_children_of_cancelled_job(5)

    found = next_problem_for_rule(inbox, "held")

    assert (found.text.split()[0], found.count, found.at_least) == ("3+", 3, True)


@pytest.mark.parametrize(("checked", "beginning"), [(3, "3 jobs wait"), (2, "At least 2 jobs wait")])
def test_stranded_job_count_is_a_lower_bound_above_the_read_limit(inbox, monkeypatch, checked, beginning):
    set_read_bounds(monkeypatch, children=checked)
    monkeypatch.setattr("django_backwave.monitoring.reads.waits.waiting_sample.MIN_PAGE_SIZE", checked)
    enqueue_jobs(3, parent := enqueue_job())
    Job.objects.filter(pk=parent.id).delete()

    assert next_problem_for_rule(inbox, "stranded").text.startswith(beginning)


def test_the_count_of_failures_has_no_bound(inbox):
    for ago in (0, 40):
        add_to_tally(100_000, "ValueError", ago=ago)

    found = next_problem_for_rule(inbox, "failing")

    assert found.text.startswith("200,000 of 200,000 attempts")
    assert (found.count, found.at_least) == (200_000, False)


def test_the_leases_of_a_silent_worker_are_all_counted(clock):
    for _ in range(3):
        claimed_job(lease=3600)
    register_live_worker()
    clock.advance(minutes=1)
    register_live_worker("another", now=clock.now)

    [concern] = needs_attention.overview_concerns(Metrics("default", ReadBounds(waiting=2)))

    assert concern.text.endswith("holds 3 leases.")
