"""What a loop does when its function fails, exits, takes long or uses the context."""

import sys
from datetime import timedelta

import pytest
from django.db import transaction

from django_backwave import Step, StepFailed
from tests.app.models import Account, Voucher
from tests.features.steps.loops.support import balances, create_accounts, credit, credit_then_raise, loop_over
from tests.features.steps.support import DAY


def test_each_row_has_the_full_number_of_attempts(workflow):
    function = credit_then_raise({pk: [OSError(), OSError()] for pk in (1, 2, 3)})

    workflow.start(loop_over(create_accounts(3), function), until=DAY)

    assert (workflow.end, balances()) == (("succeeded", 3), [3, 3, 3])


@pytest.mark.parametrize(("step", "attempts"), [("book", 3), (Step("book", max_attempts=5), 5)])
def test_a_row_without_attempts_left_raises_step_failed(workflow, step, attempts):
    loop = loop_over(create_accounts(3), credit_then_raise({2: [OSError() for _ in range(9)]}))

    def handler(context):
        try:
            return loop(context)
        except StepFailed as failure:
            return context.step("refund", failure.caused_by, OSError)

    workflow.deploy(steps=(step, "refund"))
    workflow.start(handler, until=DAY)

    assert (workflow.end, balances()) == (("succeeded", True), [1, attempts, 0])


@pytest.mark.parametrize("status", [None, 0, 1])
def test_an_exit_commits_nothing_of_its_row(plain_workflow, status):
    function = credit_then_raise({2: [SystemExit(status) for _ in range(9)]})

    runs = plain_workflow.start(loop_over(create_accounts(3), function, atomic=True), until=DAY)

    assert (plain_workflow.end[0], balances()) == ("dead-lettered", [1, 0, 0])
    assert runs[-1].error.__notes__ == ["In the step 'book', at app.Account 2."]


def test_a_bare_exit_in_an_async_function_fails_its_row(plain_workflow):
    async def exit_early(account):
        sys.exit()

    plain_workflow.start(loop_over(create_accounts(1), exit_early), until=DAY)

    assert "has called sys.exit()" in plain_workflow.end[1]


def test_a_bare_exit_still_finishes_a_step_after_a_loop(plain_workflow):
    loop = loop_over(create_accounts(1))

    plain_workflow.start(lambda context: [loop(context), context.step("ship", sys.exit)])

    assert plain_workflow.end == ("succeeded", [1, None])


def test_an_async_handler_awaits_both_kinds_of_loop(workflow):
    accounts, batches = create_accounts(3), []

    async def handler(context):
        await context.aeach_batch("mail", accounts, batches.append, batch_size=2, atomic=True)
        return await context.aeach("book", accounts, Account.adelete)

    workflow.start(handler)

    assert (workflow.end, list(map(len, batches)), balances()) == (("succeeded", 3), [2, 1], [])


def test_a_sync_loop_in_a_coroutine_names_its_async_form(plain_workflow):
    async def handler(context):
        context.each_batch("book", Account.objects, print)

    plain_workflow.start(handler)

    assert "await context.aeach_batch(" in plain_workflow.end[1]


def test_idempotency_keys_differ_by_row_and_stay_the_same_in_a_retry(plain_workflow):
    accounts, keys, function = create_accounts(3), [], credit_then_raise({2: [OSError()]})

    def handler(context):
        context.each("book", accounts, lambda row: (keys.append(context.idempotency_key()), function(row)))

    plain_workflow.start(handler, until=DAY)

    assert [keys.index(key) for key in keys] == [0, 1, 1, 3]


def test_each_commit_callback_runs_with_the_key_of_its_row_although_others_fail(plain_workflow, caplog):
    accounts, keys, keys_after_commit = create_accounts(3), [], []

    def handler(context):
        def register_callbacks(account):
            keys.append(context.idempotency_key())
            transaction.on_commit(lambda: 1 / 0)
            transaction.on_commit(lambda: keys_after_commit.append(context.idempotency_key()))

        return context.each("book", accounts, register_callbacks, atomic=True)

    plain_workflow.start(handler)

    assert (plain_workflow.end, keys_after_commit) == (("succeeded", 3), keys)
    assert caplog.text.count("note=error_after_commit") == 3
    assert "at app.Account 2." in caplog.text


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda context: context.once("mail"), "would store a mark for each row"),
        (lambda context: context.step("mail", int), "'book' is still running"),
        (lambda context: context.each("mail", Account.objects, credit), "'book' is still running"),
    ],
    ids=["once", "step", "loop"],
)
def test_steps_and_once_are_refused_inside_a_loop(plain_workflow, misuse, message):
    accounts = create_accounts(2)

    plain_workflow.start(lambda context: context.each("book", accounts, lambda _: misuse(context)))

    assert (plain_workflow.end[0], plain_workflow.result.steps()[0].result) == ("dead-lettered", 0)
    assert message in plain_workflow.end[1]


def test_a_batch_of_slow_rows_ends_after_a_second(plain_workflow, clock):
    recorded = []

    def work_slowly(account):
        recorded.append(plain_workflow.result.steps()[0].result)
        clock.advance(seconds=0.6)

    plain_workflow.start(loop_over(create_accounts(5), work_slowly))

    assert recorded == [0, 0, 2, 2, 4]


def test_a_loop_outlasts_the_timeout_of_its_job_in_new_attempts(plain_workflow, clock):
    handler = loop_over(create_accounts(6), lambda _: clock.advance(seconds=20))

    runs = plain_workflow.start(handler, timeout=timedelta(minutes=1))

    assert [run.outcome for run in runs] == ["released", "released", "succeeded"]


def test_a_loop_that_has_paused_by_itself_continues_with_whole_batches(plain_workflow, clock):
    recorded = []

    def use_up_time_at_first_row(account):
        recorded.append(plain_workflow.result.steps()[0].result)
        if account.pk == 1:
            clock.advance(seconds=40)

    runs = plain_workflow.start(loop_over(create_accounts(4), use_up_time_at_first_row), timeout=60)

    assert (len(runs), recorded) == (2, [0, 1, 1, 1])


@pytest.mark.parametrize(("seconds", "outcome"), [(0.4, "succeeded"), (60, "timed_out")])
def test_the_timeout_of_the_step_bounds_one_batch(plain_workflow, clock, seconds, outcome):
    plain_workflow.deploy(steps=(Step("book", timeout=1),))

    runs = plain_workflow.start(
        loop_over(create_accounts(6), lambda _: clock.advance(seconds=seconds)), limit=1
    )

    assert runs[0].outcome == outcome


def test_replay_interrupts_after_the_first_row_and_after_the_last(plain_workflow):
    plain_workflow.replay = True

    runs = plain_workflow.start(loop_over(create_accounts(5), batch_size=2))

    assert (len(runs), balances()) == (3, [1] * 5)


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        (loop_over(Voucher.objects), "as a loop over app.Account by id"),
        (lambda context: context.step("book", int), "as a loop, but now it is a step"),
    ],
)
def test_code_that_does_not_fit_the_position_holds_the_job_back(plain_workflow, changed, message):
    original = loop_over(create_accounts(3), credit_then_raise({2: [OSError()]}), batch_size=1, atomic=True)
    plain_workflow.start(original)

    plain_workflow.deploy(changed)
    plain_workflow.run(DAY, limit=1)
    assert message in plain_workflow.end[1]
    plain_workflow.deploy(original)
    plain_workflow.run(DAY)

    assert (plain_workflow.end, balances()) == (("succeeded", 3), [1, 1, 1])


def test_slow_commit_callbacks_pause_the_loop_instead_of_timing_out(plain_workflow, clock):
    def send_mail_after_commit(account):
        transaction.on_commit(lambda: clock.advance(seconds=20))

    runs = plain_workflow.start(
        loop_over(create_accounts(6), send_mail_after_commit, atomic=True), timeout=60
    )

    assert [run.outcome for run in runs] == ["released", "released", "succeeded"]


def test_a_rows_commit_callbacks_run_before_the_next_row(plain_workflow):
    positions = set()

    def note_position():
        positions.add(plain_workflow.result.steps()[0].result)

    plain_workflow.start(
        loop_over(
            create_accounts(15), lambda _: transaction.on_commit(note_position), batch_size=4, atomic=True
        )
    )

    assert positions == set(range(1, 16))


def test_a_loop_that_has_paused_keeps_its_place_and_does_not_count_as_handed_back(plain_workflow, clock):
    plain_workflow.start(
        loop_over(create_accounts(2), lambda _: clock.advance(seconds=40)), timeout=60, limit=1
    )

    row = plain_workflow.row
    assert (row.job_state.label, row.due_at, row.first_due_at) == ("ready", row.enqueued_at, None)
