"""G21: an atomic loop writes each row once. Any other loop skips no row, and repeats at most one batch."""

import signal
from uuid import UUID

import pytest
from django.db import DatabaseError, OperationalError, connection

from django_backwave import GiveUp, Snooze, operations
from django_backwave.core.protocol import StopReason
from django_backwave.core.states import JobState
from django_backwave.models import Job
from tests.app.models import Voucher
from tests.features.steps.loops.support import balances, create_accounts, credit, credit_then_raise, loop_over
from tests.features.steps.loops.worker_support import (
    enqueue_loop,
    finish_loop,
    kill_worker_at_account,
    loop_worker,
    wait_for_account,
)
from tests.features.steps.support import DAY, plain_workflow  # noqa: F401
from tests.support.factories import OTHER_WORKER
from tests.support.processes import wait_until
from tests.worker import support

pytestmark = [pytest.mark.guarantee("G21"), pytest.mark.django_db(transaction=True)]


@pytest.mark.parametrize(("atomic", "expected"), [(True, [1] * 7), (False, [1, 1, 1, 1, 3, 1, 1])])
def test_errors_repeat_no_atomic_write_and_otherwise_only_their_own_row(plain_workflow, atomic, expected):  # noqa: F811
    function = credit_then_raise({5: [OSError(), OSError()]})

    plain_workflow.start(loop_over(create_accounts(7), function, batch_size=3, atomic=atomic), until=DAY)

    assert (plain_workflow.end, balances()) == (("succeeded", 7), expected)


def test_a_requeue_continues_after_the_last_committed_row(plain_workflow):  # noqa: F811
    function = credit_then_raise({5: [GiveUp("no address")]})
    plain_workflow.start(loop_over(create_accounts(7), function, batch_size=3, atomic=True))
    assert (plain_workflow.end[0], balances()) == ("dead-lettered", [1, 1, 1, 1, 0, 0, 0])

    operations.requeue([plain_workflow.result.id])
    plain_workflow.run()

    assert (plain_workflow.end, balances()) == (("succeeded", 7), [1] * 7)


def test_a_row_that_keeps_snoozing_lets_the_rows_before_it_commit(plain_workflow):  # noqa: F811
    function = credit_then_raise({3: [Snooze(60), Snooze(60)]})

    plain_workflow.start(loop_over(create_accounts(4), function, atomic=True), until=DAY, limit=2)

    assert balances() == [1, 1, 0, 0]


@pytest.mark.parametrize(("atomic", "expected"), [(True, [1, 1, 0, 0, 0]), (False, [1, 1, 1, 1, 0])])
def test_a_batch_whose_lease_is_lost_is_not_recorded_and_none_follows(plain_workflow, atomic, expected):  # noqa: F811
    def credit_and_lose_lease(account):
        credit(account)
        if account.pk == 3:
            Job.objects.update(worker=OTHER_WORKER)

    plain_workflow.start(
        loop_over(create_accounts(5), credit_and_lose_lease, batch_size=2, atomic=atomic), limit=1
    )

    assert (plain_workflow.result.steps()[0].result, balances()) == (2, expected)


@pytest.mark.parametrize("error", [OperationalError, DatabaseError])
def test_a_commit_whose_reply_is_lost_is_not_repeated(plain_workflow, monkeypatch, error):  # noqa: F811
    def commit_and_lose_reply():
        patch.undo()
        connection.commit()
        raise error("no reply")

    def credit_and_break_commit(account):
        credit(account)
        if account.pk == 3 and plain_workflow.row.attempt == 1:
            patch.setattr(connection, "commit", commit_and_lose_reply)

    with monkeypatch.context() as patch:
        handler = loop_over(create_accounts(5), credit_and_break_commit, batch_size=2, atomic=True)
        runs = plain_workflow.start(handler, until=DAY)

    assert (len(runs), plain_workflow.end, balances()) == (2, ("succeeded", 5), [1] * 5)


@pytest.mark.parametrize(("stop", "state"), [("shutdown", "ready"), ("cancel", "cancelled")])
def test_a_stop_ends_the_loop_after_the_current_row_without_a_failure(plain_workflow, stop, state):  # noqa: F811
    accounts = create_accounts(3)

    def handler(context):
        def credit_and_stop(account):
            credit(account)
            if stop == "shutdown":
                context._switch.shutting_down = True
            else:
                context._switch.request_stop(StopReason.CANCEL)

        context.each("book", accounts, credit_and_stop, atomic=True)

    plain_workflow.start(handler, limit=1)

    assert (plain_workflow.end[0], plain_workflow.row.failures, balances()) == (state, 0, [1, 0, 0])


def test_a_stop_ends_a_plain_loop_within_its_page(plain_workflow):  # noqa: F811
    accounts = create_accounts(3)

    def handler(context):
        def credit_and_cancel(account):
            credit(account)
            context._switch.request_stop(StopReason.CANCEL)

        context.each("book", accounts, credit_and_cancel)

    plain_workflow.start(handler, limit=1)

    assert balances() == [1, 0, 0]


def test_a_row_that_crashes_a_plain_loop_again_repeats_no_earlier_row(plain_workflow):  # noqa: F811
    recorded, fail_once = [], credit_then_raise({1: [OSError()]})

    def note_position(account):
        recorded.append(plain_workflow.result.steps()[0].result)
        fail_once(account)

    plain_workflow.start(loop_over(create_accounts(3), note_position), until=DAY)

    assert recorded == [0, 0, 1, 2]


def test_a_loop_never_meets_the_rows_that_it_creates(plain_workflow):  # noqa: F811
    originals, visited = Voucher.objects.bulk_create(Voucher(id=UUID(int=n)) for n in (10, 20, 30)), []

    def renew(voucher):
        visited.append(voucher)
        Voucher.objects.create(id=UUID(int=voucher.pk.int + 1))

    plain_workflow.start(loop_over(Voucher.objects.all(), renew, atomic=True))

    assert visited == originals


@pytest.mark.slow
def test_a_killed_atomic_loop_writes_each_row_once(tmp_path):
    create_accounts(12)
    job = enqueue_loop("in_thread", tmp_path, stops=[7], atomic=True)

    kill_worker_at_account(job, tmp_path, 7)

    assert (finish_loop(job), balances()) == (12, [1] * 12)


@pytest.mark.slow
@pytest.mark.needs("row_locks")
def test_a_frozen_worker_cannot_commit_its_row_after_a_takeover(tmp_path):
    create_accounts(12)
    job = enqueue_loop("in_thread", tmp_path, stops=[7], atomic=True)

    with loop_worker() as frozen:
        wait_for_account(tmp_path, 7)
        support.freeze_past_the_lease(frozen, job)
        with loop_worker():
            wait_until(lambda: support.reload_job(job).attempt > 1)
            (tmp_path / "resume").touch()
            frozen.send(signal.SIGCONT)
            frozen.wait_for("action=attempt_ended", "outcome=stale")
            output = support.wait_for_state(job, JobState.SUCCEEDED).output

    assert (output, balances()) == (12, [1] * 12)
