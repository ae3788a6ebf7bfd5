"""`Step(...)`, `caused_by()`, `receive_any()`, `for_call`, `unless_late` and `result.steps()`."""

import pickle
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_backwave import GiveUp, Step, StepFailed, StepTimeout, job, send_event, why
from django_backwave.exceptions import InvalidEvent, InvalidJob, LikelyMistake, TimedOut
from django_backwave.models import Event, Mark
from django_backwave.testing import run_jobs
from tests.app.models import Account, Entry
from tests.features.steps.support import DAY, STEP_NAMES, create_entry, entry_keys, flow
from tests.store.races import has_lock_waiters
from tests.support.processes import wait_until

pytestmark = pytest.mark.django_db


class Declined(ValueError):
    pass


@job(takes_context=True, key="{kind}:{payer}", steps=["approved"])
def bill(context, payer, note, kind="bill"):
    return [str(payer), context.receive("approved", timeout=DAY)]


def make_ship_or_refund_handler(workflow, ship, *causes):
    def code(context):
        context.step("charge", workflow.does("charge"))
        try:
            context.step("ship", ship(context))
        except StepFailed as failure:
            context.step("refund", workflow.does("refund"))
            context.sleep("pause", 60)
            return [failure.caused_by(each) for each in causes]
        return context.step("mail", workflow.does("mail", OSError()))

    return code


def declare_ship_step(workflow, **options):
    workflow.deploy(steps=(Step("ship", **options), *(word for word in STEP_NAMES if word != "ship")))


class TestOptions:
    @pytest.mark.parametrize(("own", "jobs"), [(2, 5), (5, 2), (3, 1)])
    def test_step_max_attempts_overrides_the_jobs(self, workflow, own, jobs):
        declare_ship_step(workflow, max_attempts=own)

        code = make_ship_or_refund_handler(workflow, lambda _: workflow.does("ship", OSError()), OSError)
        workflow.start(code, until=DAY, max_attempts=jobs)

        assert (workflow.end, workflow.calls) == (
            ("succeeded", [True]),
            {"charge": 1, "ship": own, "refund": 1},
        )
        assert workflow.row.max_attempts == jobs

    def test_step_max_attempts_does_not_apply_to_the_next_step(self, workflow):
        declare_ship_step(workflow, max_attempts=7)

        workflow.start(
            make_ship_or_refund_handler(workflow, lambda _: workflow.does("ship")), until=DAY, max_attempts=2
        )

        assert (workflow.end[0], workflow.calls["mail"]) == ("dead-lettered", 2)

    @pytest.mark.parametrize("obeys", [True, False])
    @pytest.mark.parametrize(("options", "tries"), [({"timeout": 30}, 3), ({"max_attempts": 2}, 2)])
    def test_timeout_on_the_last_attempt_of_a_step_with_options_raises_step_failed(
        self, workflow, clock, options, tries, obeys
    ):
        def hang(context):
            workflow.calls["ship"] += 1
            clock.advance(seconds=(options.get("timeout", 100)) + (1 if obeys else 10))
            if obeys:
                context.raise_if_stopped()

        declare_ship_step(workflow, **options)
        code = make_ship_or_refund_handler(workflow, lambda context: lambda: hang(context), TimedOut, OSError)
        runs = workflow.start(code, until=DAY, timeout=100)

        assert (workflow.end, workflow.calls["ship"]) == (("succeeded", [True, False]), tries)
        assert f"time-out of {options.get('timeout', 100)} s" in runs[-1].result.steps()[1].error

    def test_timeouts_of_a_step_without_options_dead_letter_the_job(self, plain_workflow, clock):
        code = make_ship_or_refund_handler(plain_workflow, lambda _: lambda: clock.advance(seconds=200))
        plain_workflow.start(code, until=DAY, timeout=100)

        assert (plain_workflow.end[0], plain_workflow.calls["refund"]) == ("dead-lettered", 0)

    @pytest.mark.parametrize("seconds", [20, 32], ids=["in time", "within the grace"])
    def test_step_timeout_does_not_apply_to_later_steps(self, plain_workflow, clock, seconds):
        def code(context):
            context.step("ship", lambda: clock.advance(seconds=seconds) and None)
            context.step("mail", lambda: clock.advance(seconds=100) and None)

        declare_ship_step(plain_workflow, timeout=30)
        plain_workflow.start(code, max_attempts=1)

        assert plain_workflow.end == ("succeeded", None)

    def test_requeue_resets_the_attempts_of_a_step(self, plain_workflow):
        declare_ship_step(plain_workflow, max_attempts=2)
        plain_workflow.start(
            lambda context: context.step("ship", plain_workflow.does("ship", OSError())), until=DAY
        )
        plain_workflow.result.requeue()
        plain_workflow.run(DAY)

        assert (plain_workflow.end[0], plain_workflow.calls["ship"], plain_workflow.row.max_attempts) == (
            "dead-lettered",
            4,
            3,
        )

    def test_step_options_on_a_receive_are_refused(self, plain_workflow):
        declare_ship_step(plain_workflow, timeout=30)

        plain_workflow.start(lambda context: context.receive("ship", timeout=DAY))

        assert "the options of a Step are for a function" in plain_workflow.end[1]

    @pytest.mark.parametrize(
        ("make", "told"),
        [
            (lambda: [Step("ship", timeout=0)], "timeout of the step 'ship' must be from 1"),
            (lambda: [Step("ship", max_attempts="3")], "must be a whole number"),
            (lambda: [Step("ship:1")], "neither a colon"),
            (lambda: ["ship", Step("ship", timeout=3)], "'ship' twice"),
        ],
    )
    def test_invalid_step_declarations_raise_invalid_job(self, make, told):
        with pytest.raises(InvalidJob, match=told):
            job(takes_context=True, steps=make())(flow.func)

    def test_step_options_survive_pickling(self):
        assert pickle.loads(pickle.dumps(Step("ship", timeout=timedelta(minutes=1)))).timeout == 60  # noqa: S301


class TestCausedBy:
    def test_caused_by_matches_base_classes_and_chained_causes_on_replay(self, workflow):
        def decline():
            raise GiveUp from Declined()

        workflow.start(
            make_ship_or_refund_handler(workflow, lambda _: decline, Declined, ValueError, GiveUp, OSError),
            until=DAY,
        )

        assert workflow.end == ("succeeded", [True, True, True, False])

    def test_caused_by_falls_back_to_the_class_name_for_legacy_failures(self):
        failure = StepFailed("charge", "Declined: no money")

        assert [failure.caused_by(each) for each in (Declined, ValueError, OSError)] == [True, True, False]


def decision(context):
    try:
        return list(context.receive_any("approved", "refund", timeout=DAY))
    except StepTimeout as timeout:
        context.sleep("pause", DAY)
        return timeout.error


class TestReceiveAny:
    @pytest.mark.parametrize("name", ["approved", "refund"])
    def test_each_event_wakes_the_job(self, workflow, name):
        workflow.start(decision)
        assert re.search("one of these events.*approved.*refund", why(workflow.result).reasons[0].text)

        send_event(workflow.result, name, 7)
        workflow.run()

        assert workflow.end == ("succeeded", [name, 7])

    def test_timeout_error_lists_all_awaited_events(self, workflow):
        workflow.start(decision, until=2 * DAY)

        assert workflow.end == ("succeeded", "no event 'approved' or 'refund' came in time")

    def test_areceive_any_receives_events_in_a_loop(self, workflow):
        async def code(context):
            return [await context.areceive_any(f"mail:{n}", "ship", timeout=DAY) for n in range(2)]

        workflow.start(code)
        for name in ("ship", "mail"):
            send_event(workflow.result, name)
        workflow.run()

        assert workflow.end == ("succeeded", [["ship", None], ["mail", None]])

    def test_waiting_receive_can_be_changed_to_receive_any_by_a_deploy(self, plain_workflow):
        plain_workflow.start(lambda context: context.receive("refund", timeout=DAY))
        plain_workflow.deploy(decision)
        send_event(plain_workflow.result, "approved", 7)
        plain_workflow.run(DAY)

        assert (plain_workflow.end, plain_workflow.marks()) == (
            ("succeeded", ["approved", 7]),
            [("/refund", "done")],
        )

    def test_job_is_unroutable_if_new_code_no_longer_awaits_the_received_event(self, plain_workflow):
        plain_workflow.start(lambda context: [decision(context), context.sleep("pause", 60)])
        send_event(plain_workflow.result, "refund")
        plain_workflow.run()
        plain_workflow.deploy(lambda context: context.receive("approved", timeout=DAY))

        assert plain_workflow.run(timedelta(seconds=60))[0].outcome == "unroutable"

    def test_an_undeclared_event_is_refused(self, plain_workflow):
        plain_workflow.start(lambda context: context.receive_any("approved", "withdrawn", timeout=DAY))

        assert "takes names from @job(steps=…)" in plain_workflow.end[1]


class TestSending:
    def test_for_call_finds_the_job_of_the_given_instance_in_any_queue(self):
        payers = Entry.objects.create(pk=1, key="person"), Account.objects.create(pk=1, cents=5)
        for payer in payers:
            bill.using(queue_name="vip").enqueue(payer, "unknown to the sender")

        sent = [send_event(bill, "approved", n, for_call={"payer": each}) for n, each in enumerate(payers)]

        assert (sent, [run.result.output for run in run_jobs()]) == ([True, True], [["person", 0], ["5", 1]])

    def test_for_call_ignores_the_job_of_another_model_with_the_same_primary_key(self):
        bill.enqueue(Entry.objects.create(pk=1), "")

        assert not send_event(bill, "approved", for_call={"payer": Account.objects.create(pk=1, cents=5)})

    @pytest.mark.parametrize(
        ("task", "options", "told"),
        [
            (bill, {"for_call": {}}, "'payer' is missing"),
            (bill, {"for_call": {"payer": 1, "payor": 1}}, "'payor' is no parameter"),
            (bill, {"for_call": (1,)}, "takes arguments by name"),
            (bill, {"for_call": {"payer": 1}, "key": "bill:1"}, "either key or for_call"),
            (flow, {"for_call": {}}, "has no key"),
        ],
    )
    def test_invalid_for_call_raises_invalid_event(self, task, options, told):
        with pytest.raises(InvalidEvent, match=told):
            send_event(task, "approved", **options)

    def test_job_with_only_function_steps_does_not_query_events(self, plain_workflow):
        plain_workflow.deploy(steps=("charge",))
        with CaptureQueriesContext(connection) as queries:
            plain_workflow.start(lambda context: context.step("charge", plain_workflow.does("charge")))

        assert plain_workflow.end[0] == "succeeded"
        assert not [each for each in queries if f'{Event._meta.db_table}"."name' in each["sql"]]

    def test_unless_late_drops_an_event_whose_wait_has_timed_out(self, workflow):
        workflow.start(decision, until=DAY)

        assert not send_event(workflow.result, "refund", unless_late=True)
        assert not Event.objects.exists()
        assert send_event(workflow.result, "refund")
        workflow.run(DAY)

    @pytest.mark.parametrize("is_past", [False, True])
    def test_event_added_to_a_wait_by_a_deploy_is_accepted_only_while_the_wait_is_open(
        self, plain_workflow, is_past
    ):
        plain_workflow.start(
            lambda context: [context.receive("approved", timeout=DAY), context.sleep("pause", DAY)]
        )
        if is_past:
            send_event(plain_workflow.result, "approved")
            plain_workflow.run()
        plain_workflow.deploy(
            lambda c: c.receive_any("approved", "withdrawn", timeout=DAY), steps=(*STEP_NAMES, "withdrawn")
        )

        sent = [
            send_event(plain_workflow.result, name, unless_late=True) for name in ("withdrawn", "approved")
        ]

        assert sent == [not is_past, False]
        assert [run.result.output for run in plain_workflow.run()] == (
            [] if is_past else [["withdrawn", None]]
        )

    def test_an_event_is_late_once_a_step_before_its_wait_has_failed(self, plain_workflow):
        plain_workflow.start(
            make_ship_or_refund_handler(
                plain_workflow, lambda _: plain_workflow.does("ship", GiveUp()), OSError
            )
        )

        assert not send_event(plain_workflow.result, "approved", unless_late=True)

    def test_unless_late_accepts_only_the_first_early_event_for_a_receive_any(self, plain_workflow):
        plain_workflow.deploy(decision)
        plain_workflow.result = flow.enqueue()

        told = [
            send_event(plain_workflow.result, name, 7, unless_late=True) for name in ("approved", "refund")
        ]
        plain_workflow.run()

        assert (told, plain_workflow.end) == ([True, False], ("succeeded", ["approved", 7]))
        assert not Mark.objects.filter(kind=None).exists()

    def test_unless_late_accepts_events_for_both_the_current_and_a_later_wait(self, plain_workflow):
        plain_workflow.start(
            lambda context: [context.receive(name, timeout=DAY) for name in ("approved", "mail")]
        )

        assert all(send_event(plain_workflow.result, name, unless_late=True) for name in ("approved", "mail"))

    @pytest.mark.only_on("postgres", "mysql")
    @pytest.mark.django_db(transaction=True)
    @pytest.mark.parametrize("wait_opens", [False, True])
    def test_concurrent_unless_late_senders_lose_to_an_uncommitted_earlier_event(
        self, plain_workflow, wait_opens
    ):
        def send(name):
            with closing(connection):
                return send_event(plain_workflow.result, name, 8, unless_late=True)

        def first():
            with closing(connection), transaction.atomic():
                answers.append(send_event(plain_workflow.result, "approved", 7, unless_late=True))
                wait_until(may_commit.is_set)

        answers, may_commit = [], threading.Event()
        plain_workflow.deploy(decision)
        plain_workflow.result = flow.enqueue()
        with ThreadPoolExecutor() as pool:
            pool.submit(first)
            wait_until(lambda: answers)
            if wait_opens:
                plain_workflow.run()
            others = [pool.submit(send, name) for name in ("approved", "refund")]
            wait_until(lambda: has_lock_waiters(len(others)) or any(each.done() for each in others))
            may_commit.set()
        plain_workflow.run()

        assert answers + [each.result() for each in others] == [True, False, False]
        assert plain_workflow.end == ("succeeded", ["approved", 7])

    @pytest.mark.only_on("postgres", "mysql")
    @pytest.mark.django_db(transaction=True)
    def test_a_wait_cannot_time_out_before_the_senders_commit(self, plain_workflow, clock, monkeypatch):
        def sender():
            with transaction.atomic():
                answers.append(send_event(plain_workflow.result, "approved", 7, unless_late=True))
                wait_until(lambda: has_lock_waiters() or ended.is_set())
            connection.close()

        answers, ended = [], threading.Event()
        plain_workflow.start(decision)
        clock.advance(2 * DAY)
        thread = threading.Thread(target=sender)
        thread.start()
        wait_until(lambda: answers)
        plain_workflow.run()
        ended.set()
        thread.join()

        assert (answers, plain_workflow.end) == ([True], ("succeeded", ["approved", 7]))


def test_a_result_lists_its_steps(plain_workflow):
    plain_workflow.start(
        make_ship_or_refund_handler(
            plain_workflow, lambda _: plain_workflow.does("ship", GiveUp("no van")), OSError
        )
    )

    steps = async_to_sync(plain_workflow.result.asteps)()

    assert [(each.name, each.kind, each.state, each.error) for each in steps] == [
        ("charge", "step", "done", None),
        ("ship", "step", "failed", "GiveUp: no van"),
        ("refund", "step", "done", None),
        ("pause", "sleep", "waiting", None),
    ]
    assert steps[3].until - steps[3].begun_at == timedelta(seconds=60)


def test_result_steps_includes_the_received_event_and_its_value(plain_workflow):
    plain_workflow.start(decision)
    send_event(plain_workflow.result, "refund", {"why": "too dear"})
    plain_workflow.run()

    [step] = plain_workflow.result.steps()

    assert (step.name, step.kind, step.event, step.result) == (
        "approved",
        "receive",
        "refund",
        {"why": "too dear"},
    )


class TestBranches:
    @pytest.mark.parametrize("error", [GiveUp(), KeyError()], ids=["GiveUp", "give_up_on"])
    def test_a_step_in_finally_runs_once_no_retry_follows(self, workflow, error):
        def code(context):
            try:
                raise type(error)
            finally:
                context.step("refund", workflow.does("refund"))

        workflow.deploy(give_up_on=(KeyError,))
        workflow.start(code, until=DAY)

        assert (workflow.end, workflow.calls["refund"]) == (("dead-lettered", type(error).__name__), 1)

    def test_step_in_finally_waits_for_a_requeue_when_attempts_run_out(self, plain_workflow):
        def code(context):
            try:
                Entry.objects.get()
                context.step("ship", plain_workflow.does("ship"))
            finally:
                context.step("refund", plain_workflow.does("release"))

        plain_workflow.start(code, until=DAY)
        create_entry()
        plain_workflow.result.requeue()
        plain_workflow.run()

        assert (plain_workflow.end, list(plain_workflow.calls)) == (("succeeded", None), ["ship", "release"])

    def test_job_requeued_after_its_finally_step_ran_is_unroutable(self, plain_workflow):
        def code(context):
            try:
                if not Entry.objects.exists():
                    raise GiveUp
                context.step("ship", plain_workflow.does("ship"))
            finally:
                context.step("refund", plain_workflow.does("refund"))

        plain_workflow.start(code)
        create_entry()
        plain_workflow.result.requeue()

        assert (plain_workflow.run()[0].outcome, plain_workflow.calls) == ("unroutable", {"refund": 1})

    @pytest.mark.parametrize("detail", [True, False], ids=["recorded now", "by the release before"])
    def test_a_reordered_step_does_not_run_before_a_recorded_failure(self, workflow, detail):
        def reordered(context):
            context.step("mail", workflow.does("mail"))
            return old(context)

        old = make_ship_or_refund_handler(workflow, lambda _: workflow.does("ship", GiveUp()), GiveUp)
        workflow.start(old)
        if not detail:
            Mark.objects.update(detail=None)
        workflow.deploy(reordered)

        assert (workflow.run(timedelta(seconds=60))[0].outcome, workflow.calls["mail"]) == ("unroutable", 0)
        assert "'ship' as failed, and now comes to 'mail'" in workflow.row.cause
        workflow.deploy(old)
        workflow.run(DAY)
        assert workflow.end == ("succeeded", [True])

    def test_deploy_can_add_a_step_and_remove_a_failed_one(self, plain_workflow):
        def later(context):
            context.step("audit", plain_workflow.does("audit"))
            context.step("refund", plain_workflow.does("refund"))
            context.sleep("pause", 60)
            context.step("mail", plain_workflow.does("mail"))

        plain_workflow.start(
            make_ship_or_refund_handler(
                plain_workflow, lambda _: plain_workflow.does("ship", GiveUp()), GiveUp
            )
        )
        plain_workflow.deploy(later, steps=(*STEP_NAMES, "audit"))
        plain_workflow.run(DAY)

        assert (plain_workflow.end, plain_workflow.calls["audit"], plain_workflow.calls["mail"]) == (
            ("succeeded", None),
            1,
            1,
        )

    @pytest.mark.django_db(databases="__all__")
    def test_steps_are_allowed_in_a_transaction_that_only_reads_another_database(self, workflow):
        @transaction.atomic(using="other")
        def code(context):
            context.step("book", create_entry, atomic=True)
            context.sleep("pause", 60)
            return context.step("mail", Entry.objects.using("other").count)

        workflow.start(code, until=DAY)

        assert (workflow.end, len(entry_keys())) == (("succeeded", 0), 1)

    @pytest.mark.django_db(databases="__all__")
    @pytest.mark.parametrize(
        "write",
        [
            lambda: Entry.objects.using("other").create(key="lost"),
            lambda: transaction.on_commit(create_entry, "other"),
        ],
        ids=["a row", "a callback"],
    )
    def test_step_writing_in_an_outer_transaction_on_another_database_is_refused(self, plain_workflow, write):
        @transaction.atomic(using="other")
        def code(context):
            context.step("book", write)
            context.sleep("pause", 60)

        [run] = plain_workflow.start(code)

        assert (plain_workflow.end[0], plain_workflow.marks()) == ("dead-lettered", [])
        assert "writes to 'other' inside a transaction" in str(run.error)

    @pytest.mark.django_db(databases="__all__")
    def test_an_atomic_step_that_writes_outside_the_jobs_database_warns(self, plain_workflow, settings):
        settings.BACKWAVE = {"DATABASE": "other"}

        with pytest.warns(LikelyMistake, match="writes to 'default', but its atomic transaction is on"):
            plain_workflow.start(lambda context: context.step("book", create_entry, atomic=True))
