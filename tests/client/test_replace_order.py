"""With ``on_conflict="replace"``, the newest arguments are the last to run."""

from datetime import timedelta

import pytest

from django_backwave import JobState, PreparedEnqueue, Snooze, enqueue_many, job, operations, send_event, why
from django_backwave.models import Job
from django_backwave.store.latches.sweep import LatchSweeper
from django_backwave.testing import run_jobs
from tests.support.factories import NOW

pytestmark = pytest.mark.django_db

pushed, meanwhile = [], []


@job(key="push", on_conflict="replace", unique_for="pending", max_attempts=2, takes_context=True)
def push(context, price, failures=0):
    while meanwhile:
        push.enqueue(meanwhile.pop(0))
    if context.attempt <= failures:
        raise ConnectionError
    if price == "later":
        raise Snooze(600)
    assert list(context.parents()) == []
    pushed.append(price)


@job(key="ask", on_conflict="replace", unique_for="pending", takes_context=True, steps=["ok"])
def ask(context, price):
    while meanwhile:
        ask.enqueue(meanwhile.pop(0))
    pushed.append((price, context.receive("ok", timeout=timedelta(days=7))))


@job
def report():
    pushed.append("report")


@pytest.fixture(autouse=True)
def clear_pushed_values():
    pushed.clear()


@pytest.mark.parametrize("old", [(10, 1), ("later",)], ids=["retry", "snooze"])
def test_a_replacement_supersedes_a_job_that_waits_to_be_tried_again(old):
    old = push.enqueue(*old)
    run_jobs(raise_errors=False)

    first, _ = enqueue_many(push, [((11,), {}), ((12,), {})])
    last = push.using(expires=300).enqueue(13)
    run_jobs()

    old.refresh()
    assert (last.id, pushed) == (first.id, [13])
    assert (old.state, old.cause) == (JobState.CANCELLED, "superseded by a newer job of its key")
    assert [(each.operation, "replaced it" in each.text) for each in why(old).reasons] == [(None, True)]
    assert list(operations.requeue([old.id]).values()) == [operations.RequeueResult.SUPERSEDED]


@pytest.mark.parametrize(("failures", "wanted"), [(0, [10, 12]), (1, [12])])
def test_replacement_waits_for_the_running_attempt_but_not_for_its_retry(failures, wanted):
    push.enqueue(10, failures)
    meanwhile[:] = [11, 12]

    run_jobs(raise_errors=False)

    assert pushed == wanted


def test_a_job_with_children_keeps_its_retry_and_run_now_keeps_the_order():
    old = push.enqueue(10, 1)
    child = report.using(after=old).enqueue()
    run_jobs(raise_errors=False)
    new = push.enqueue(12)

    operations.run_now([new.id])

    assert run_jobs() == []
    assert ([each.id for each in old.children()], list(new.parents())) == ([child.id], [])
    assert [each.values["job"] for each in why(new).reasons if each.code == "after"] == [old.id]
    run_jobs(until=timedelta(hours=1))
    assert (pushed[0], set(pushed[1:])) == (10, {12, "report"})


def test_a_cancelled_replacement_supersedes_nothing():
    push.enqueue(10, 1)
    run_jobs(raise_errors=False)
    push.enqueue(12).cancel()

    run_jobs(until=timedelta(hours=1))

    assert pushed == [10]


def test_a_replacement_runs_again_when_the_older_job_is_gone():
    old = push.enqueue(10, 1)
    run_jobs(raise_errors=False)
    new = push.enqueue(12)
    run_jobs()
    Job.objects.filter(pk=old.id).delete()

    operations.run_again([new.id])
    run_jobs()

    assert pushed == [12, 12]


@pytest.mark.parametrize("while_it_runs", [False, True])
def test_a_job_with_steps_goes_on_beside_its_replacement(while_it_runs):
    old = ask.enqueue(10)
    meanwhile[:] = [12] * while_it_runs
    run_jobs()
    if not while_it_runs:
        assert ask.enqueue(12).state is JobState.READY

    send_event(ask, "ok", "new", key="ask")
    run_jobs()
    send_event(old, "ok", "old")
    run_jobs()

    assert pushed == [(12, "new"), (10, "old")]


@job(key="subscription", on_conflict="replace", unique_for="pending", takes_context=True)
def renew(context, month, trouble=None):
    renew.using(run_after=NOW + month * timedelta(days=30)).enqueue(month + 1)
    if context.attempt == 1 and trouble:
        raise Snooze(600) if trouble == "snooze" else ConnectionError
    pushed.append(month)


@pytest.mark.parametrize("trouble", ["retry", "snooze"])
def test_a_job_that_has_enqueued_its_next_run_is_tried_again(clock, trouble):
    renew.enqueue(1, trouble)

    run_jobs(until=timedelta(days=1), raise_errors=False)
    assert pushed == [1]

    run_jobs(until=timedelta(days=30))
    assert pushed == [1, 2]


class TestAReplacementThatIsDueLater:
    @pytest.fixture
    def old(self, clock):
        """A job that snoozes for ten minutes at a time."""
        old = push.enqueue("later")
        run_jobs()
        return old

    def test_supersedes_the_older_job_at_its_due_time(self, old, clock):
        due = clock.now + timedelta(seconds=60)
        new = push.using(run_after=due, expires=due + timedelta(seconds=60)).enqueue(12)

        assert run_jobs(until=timedelta(seconds=59)) == []
        assert state_of(old) is JobState.READY

        [run] = run_jobs(until=timedelta(hours=1))
        assert (run.result.id, run.result.started_at) == (new.id, due)
        assert state_of(old) is JobState.CANCELLED

    def test_run_now_on_the_replacement_supersedes_the_older_job(self, old, clock):
        new = push.using(run_after=clock.now + timedelta(days=30)).enqueue(12)
        run_jobs()

        operations.run_now([new.id])
        run_jobs()

        assert (pushed, state_of(old)) == ([12], JobState.CANCELLED)

    def test_can_be_cancelled_without_harm_to_the_older_job(self, old, clock):
        new = push.using(run_after=clock.now + timedelta(days=30)).enqueue(12)
        run_jobs()

        new.cancel()

        assert [run.result.id for run in run_jobs(until=timedelta(minutes=15))] == [old.id]

    def test_prepared_replacement_does_not_supersede_the_older_job_before_it_is_due(self, old, clock):
        text = push.using(run_after=clock.now + timedelta(days=30)).prepare(12).dumps()
        PreparedEnqueue.loads(text).enqueue()

        assert [run.result.id for run in run_jobs(until=timedelta(minutes=15))] == [old.id]


def test_an_expired_replacement_supersedes_nothing(clock):
    old = push.enqueue("later")
    run_jobs()
    push.using(expires=60).enqueue(12)

    # Another worker's sweep of latches may come before the sweep that cancels expired jobs.
    LatchSweeper().sweep(using="default", now=clock.now + timedelta(seconds=60))

    assert state_of(old) is JobState.READY


def state_of(result):
    return Job.objects.get(pk=result.id).job_state
