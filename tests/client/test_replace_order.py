"""With ``on_conflict="replace"``, the newest arguments are the last to run."""

from datetime import timedelta

import pytest

from django_backwave import JobState, Snooze, enqueue_many, job, operations, send_event, why
from django_backwave.models import Job
from django_backwave.testing import run_jobs

pytestmark = [pytest.mark.django_db]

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
def nothing_pushed():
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
def test_a_replacement_waits_for_the_running_attempt_alone(failures, wanted):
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
