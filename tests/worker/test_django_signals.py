"""Signals: what is sent after which write, in which context, and that nobody who listens can do harm."""

from __future__ import annotations

import contextvars
import gc
import logging
import queue
import sys
import threading
import weakref
from datetime import timedelta

import pytest
from django.core.cache import caches
from django.db import transaction
from django.tasks import TaskResultStatus
from django.tasks.signals import logger as tasks_logger
from django.tasks.signals import task_finished, task_started
from django.utils.log import RequireDebugTrue

from django_backwave import BackWaveBackend, JobState, Snooze
from django_backwave.client import registry
from django_backwave.client.jobs import BackWaveTask
from django_backwave.client.stop_switch import StopSwitch
from django_backwave.core.outcome import SHUTDOWN_CAUSE, timeout_outcome
from django_backwave.core.protocol import Report, SettleVerdict
from django_backwave.models import Job
from django_backwave.signals import job_abandoned, job_retrying, job_stale
from django_backwave.store.maintenance.expire import expire, expire_dead_worker
from django_backwave.worker import clock
from django_backwave.worker.reporting import django_signals
from django_backwave.worker.reporting import reporter as reporter_module
from django_backwave.worker.reporting.reporter import Reporter
from django_backwave.worker.running.execution import Execution
from django_backwave.worker.running.state import ResolvedHandler, SharedAttemptSettings
from tests.app.models import Entry
from tests.core.driver_harness import make_claimed
from tests.support.factories import NOW, WORKER, job_row, job_with_expired_lease
from tests.support.processes import WAIT_TIMEOUT, wait_until

pytestmark = pytest.mark.repeat_on("postgres", "mysql")

NAME = "shop.send_receipt"
SIGNALS = {
    "started": task_started,
    "finished": task_finished,
    "retrying": job_retrying,
    "abandoned": job_abandoned,
    "stale": job_stale,
}
SETTING = contextvars.ContextVar("SETTING", default="nobody's")


@pytest.fixture
def received_signals():
    """Collect all signals, as (name, sender, arguments), while a test runs."""
    heard = []
    receivers = []
    for name, signal in SIGNALS.items():

        def receive(sender, signal, key=name, **given):
            heard.append((key, sender, given | {"exc": sys.exc_info()[1], "setting": SETTING.get()}))

        receivers.append(receive)
        signal.connect(receive)
    yield heard
    for signal, receiver in zip(SIGNALS.values(), receivers, strict=True):
        signal.disconnect(receiver)


@pytest.fixture
def reporter():
    """Run a reporter; ``said()`` waits until it has told everything."""
    reporter = Reporter()
    reporter.start()
    reporter.said = lambda: (reporter.stop(5.0), reporter.thread.is_alive())[1] is False
    yield reporter
    reporter.stop(5.0)


@pytest.fixture
def run_and_settle(monkeypatch, reporter):
    """Return a function that runs a handler, settles it with a verdict, and waits for the reporter."""

    def run(handler, verdict=SettleVerdict.APPLIED, **changes):
        task = BackWaveTask.unchecked(func=handler, job_name=NAME)
        monkeypatch.setattr(registry, "resolve", {NAME: task}.get)
        job = make_claimed(name=NAME, **changes)
        switch = StopSwitch(lease_ends=60.0, clock=lambda: 0.0)
        execution = Execution(
            job,
            ResolvedHandler.for_name(job.name),
            SharedAttemptSettings("host:1:a", "default"),
            switch,
            claimed_at=0.0,
            on_started=reporter.report_started,
        )
        contextvars.copy_context().run(execution.run)
        reporter.report_settled([(execution, verdict)], grace=0.0)
        assert reporter.said()
        return execution

    return run


def signal_names(received_signals):
    return [name for name, _, _ in received_signals]


def succeeding_handler():
    SETTING.set("the handler's")
    return {"receipt": "R-1"}


def failing_handler():
    SETTING.set("the handler's")
    raise ValueError("no stock")


def test_success_sends_task_started_and_task_finished(run_and_settle, received_signals):
    run_and_settle(succeeding_handler)

    (started, sender, before), (finished, _, after_) = received_signals
    assert (started, finished, sender) == ("started", "finished", BackWaveBackend)
    assert before["task_result"].status is TaskResultStatus.RUNNING
    assert before["task_result"].worker_ids == ["host:1:a"]
    result = after_["task_result"]
    assert (result.status, result.state) == (TaskResultStatus.SUCCESSFUL, JobState.SUCCEEDED)
    assert (result.return_value, result.errors) == ({"receipt": "R-1"}, [])
    assert result.worker_ids == ["host:1:a"]
    assert result.enqueued_at <= result.started_at <= result.finished_at
    assert (before["setting"], after_["setting"]) == ("nobody's", "the handler's")
    assert (before["exc"], after_["exc"]) == (None, None)


def test_final_failure_sends_task_finished_with_exc_info_set(run_and_settle, received_signals):
    run_and_settle(failing_handler, max_attempts=1)

    name, sender, given = received_signals[-1]
    result = given["task_result"]
    assert (name, sender) == ("finished", BackWaveBackend)
    assert repr(given["exc"]) == "ValueError('no stock')"
    assert given["setting"] == "the handler's"
    assert (result.status, result.state) == (TaskResultStatus.FAILED, JobState.DEAD_LETTERED)
    assert result.errors[0].exception_class is ValueError
    assert "no stock" in result.errors[0].traceback
    assert result.cause == "ValueError: no stock"
    assert given["exc"].__traceback__.tb_frame.f_code is failing_handler.__code__


def test_djangos_own_log_line_has_the_traceback(run_and_settle, caplog):
    with caplog.at_level(logging.ERROR, tasks_logger.name):
        run_and_settle(failing_handler, max_attempts=1)

    [record] = [record for record in caplog.records if record.name == tasks_logger.name]
    assert record.levelno == logging.ERROR
    assert record.getMessage().endswith("state=FAILED")
    assert record.exc_info[0] is ValueError
    assert "in failing_handler" in record.exc_text


def test_retried_failure_sends_job_retrying(run_and_settle, received_signals):
    execution = run_and_settle(failing_handler, failures=1, max_attempts=5)

    assert signal_names(received_signals) == ["started", "retrying"]
    _, sender, given = received_signals[-1]
    assert sender is BackWaveBackend
    assert repr(given["error"]) == "ValueError('no stock')"
    assert (given["job_id"], given["name"], given["attempt"]) == (execution.job.job_id, NAME, 1)
    assert (given["queue"], given["worker"]) == ("mail", "host:1:a")
    assert (given["failures"], given["max_attempts"]) == (2, 5)
    assert 1 <= given["due_in"] <= 4


@pytest.mark.parametrize(
    ("handler", "word"), [(succeeding_handler, "succeeded"), (failing_handler, "failed")]
)
def test_stale_outcome_sends_job_stale_instead_of_task_finished(
    run_and_settle, received_signals, handler, word
):
    """G4: no "finished", whatever the handler made of it."""
    run_and_settle(handler, SettleVerdict.STALE, max_attempts=1)

    assert signal_names(received_signals) == ["started", "stale"]
    assert received_signals[-1][2]["outcome"] == word


def test_failure_of_a_job_cancelled_meanwhile_sends_task_finished_as_cancelled(
    run_and_settle, received_signals
):
    """G8: the row says CANCELLED, so that is what is told, and no retry."""
    run_and_settle(failing_handler, SettleVerdict.CANCELLED, max_attempts=5)

    assert signal_names(received_signals) == ["started", "finished"]
    result = received_signals[-1][2]["task_result"]
    assert (result.state, result.status) == (JobState.CANCELLED, TaskResultStatus.FAILED)
    assert (result.errors, result.cause) == ([], "cancel requested")
    assert received_signals[-1][2]["exc"] is None


def snoozing_handler():
    raise Snooze(60)


def test_snooze_sends_only_task_started(run_and_settle, received_signals):
    run_and_settle(snoozing_handler)
    assert signal_names(received_signals) == ["started"]


def test_quarantined_job_sends_only_task_finished(run_and_settle, received_signals):
    """It never started, and its payload may be anything."""
    run_and_settle(succeeding_handler, payload='["?"]', unroutable_for=9.0)

    assert signal_names(received_signals) == ["finished"]
    result = received_signals[0][2]["task_result"]
    assert (result.state, result.args, result.started_at) == (JobState.QUARANTINED, [], None)


def test_task_finished_of_an_overdue_handler_includes_its_elapsed_time(reporter, received_signals):
    job, now = make_claimed(max_attempts=1), clock.monotonic()
    switch = StopSwitch(lease_ends=60.0, clock=lambda: 0.0)
    execution = Execution(
        job,
        ResolvedHandler.for_name(job.name),
        SharedAttemptSettings("host:1:a", "default"),
        switch,
        claimed_at=now - 20,
    )
    execution.started_at = now - 10
    execution.overdue = Report(job, timeout_outcome(5.0, still_running=True), jitter=0.0, started_after=10.0)

    reporter.report_settled([(execution, SettleVerdict.APPLIED)], grace=0.0)

    assert reporter.said()
    [(name, _, given)] = received_signals
    result = given["task_result"]
    assert name == "finished"
    assert result.finished_at - result.started_at >= timedelta(seconds=10)


def test_success_refused_by_the_database_is_signalled_as_a_dead_letter(
    run_and_settle, received_signals, caplog
):
    run_and_settle(succeeding_handler, verdict=SettleVerdict.REFUSED, max_attempts=3)

    assert signal_names(received_signals) == ["started", "finished"]
    result = received_signals[1][2]["task_result"]
    assert (result.state, result.output) == (JobState.DEAD_LETTERED, None)
    assert "outcome=failed" in caplog.text
    assert "note=refused_by_the_database" in caplog.text


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(("most", "signals"), [(3, ["abandoned"]), (1, ["abandoned", "finished"])])
def test_expired_lease_sends_job_abandoned_and_task_finished_on_the_last_attempt(
    reporter, received_signals, most, signals
):
    """The sweep tells of it, and of the job's end if it was the last."""
    job = job_with_expired_lease(max_attempts=most)

    reporter.report_expired_leases(expire(jitter=lambda: 0.0, using="default", now=NOW))

    assert reporter.said()
    assert signal_names(received_signals) == signals
    given = received_signals[0][2]
    assert (given["job_id"], given["attempt"], given["worker"]) == (job.job_id, 1, WORKER)
    assert (given["name"], given["queue"]) == (job.name, job.queue)
    assert given["state"] is job_row(job).job_state
    if most == 1:
        result = received_signals[1][2]["task_result"]
        assert result.state is JobState.DEAD_LETTERED
        assert result.errors[0].exception_class_path.endswith("AttemptAbandoned")


@pytest.mark.django_db(transaction=True)
def test_a_lease_that_ran_out_after_a_shutdown_is_signalled_although_no_failure_counts(
    reporter, received_signals
):
    job = job_with_expired_lease()
    Job.objects.update(cause=SHUTDOWN_CAUSE)

    reporter.report_expired_leases(expire(jitter=float, using="default", now=NOW))

    assert reporter.said()
    assert (signal_names(received_signals), job_row(job).failures) == (["abandoned"], 0)


@pytest.mark.django_db(transaction=True)
def test_job_released_by_the_supervisor_sends_no_signal(reporter, received_signals):
    job_with_expired_lease()

    reporter.report_expired_leases(
        expire_dead_worker(WORKER, ordered=True, jitter=float, using="default", now=NOW)
    )

    assert reporter.said()
    assert not received_signals


# Receivers.


@pytest.mark.parametrize("error", [ValueError("broken"), SystemExit(3), KeyboardInterrupt()], ids=repr)
def test_raising_receiver_does_not_block_later_signals(run_and_settle, received_signals, reporter, error):
    def break_(**_):
        raise error

    job_retrying.connect(break_)
    task_started.connect(break_)
    try:
        run_and_settle(failing_handler)
        assert reporter.thread.is_alive() is False  # it has ended in order, when it was told to
    finally:
        job_retrying.disconnect(break_)
        task_started.disconnect(break_)
    assert "retrying" in signal_names(received_signals)


@pytest.mark.django_db(transaction=True)
def test_receivers_use_the_database_and_leave_nothing_open(run_and_settle, received_signals, reporter):
    ends = queue.SimpleQueue()

    def write(**_):
        Entry.objects.create(key="told", value="yes")
        transaction.set_autocommit(False)
        Entry.objects.create(key="left open", value="no")
        ends.put(threading.current_thread().name)

    task_started.connect(write)
    try:
        run_and_settle(succeeding_handler)
    finally:
        task_started.disconnect(write)
    assert ends.get(timeout=WAIT_TIMEOUT) == "backwave-reporter"
    assert list(Entry.objects.values_list("key", flat=True)) == ["told"]


def test_receivers_have_cache_clients_of_their_own(run_and_settle, received_signals):
    """The handler's thread uses its own for the next job already."""
    seen = {}

    def look(sender, task_result, **_):
        seen[task_result.status] = caches["default"]

    def handler():
        seen["handler"] = caches["default"]

    task_started.connect(look)
    task_finished.connect(look)
    try:
        run_and_settle(handler)
    finally:
        task_started.disconnect(look)
        task_finished.disconnect(look)
    assert seen[TaskResultStatus.RUNNING] is seen[TaskResultStatus.SUCCESSFUL]
    assert seen["handler"] is not seen[TaskResultStatus.SUCCESSFUL]


# What it costs.


@pytest.fixture
def built_results(monkeypatch):
    """Count the results that are built for signals."""
    built = []
    for name in ("from_claim", "from_ended_attempt"):
        build = getattr(django_signals.results, name)
        monkeypatch.setattr(
            django_signals.results,
            name,
            lambda *a, build=build, name=name, **k: built.append(name) or build(*a, **k),
        )
    return built


@pytest.fixture
def use_single_log_handler(monkeypatch):
    """Return a function that lets Django's own log lines go to one handler, and not to pytest's."""

    def use(level=logging.NOTSET, *filters):
        handler = logging.NullHandler(level)
        for each in filters:
            handler.addFilter(each)
        monkeypatch.setattr(tasks_logger, "handlers", [handler])
        monkeypatch.setattr(tasks_logger, "propagate", False)
        monkeypatch.setattr(tasks_logger, "level", logging.INFO)

    return use


def test_no_result_is_built_while_nobody_listens(run_and_settle, built_results, caplog):
    with caplog.at_level(logging.WARNING, tasks_logger.name):
        run_and_settle(succeeding_handler)
    assert built_results == []


@pytest.mark.parametrize("debug", [True, False])
def test_result_is_built_only_if_require_debug_true_lets_the_log_line_through(
    run_and_settle, built_results, use_single_log_handler, settings, debug
):
    """As with Django's own LOGGING in production."""
    settings.DEBUG = debug
    use_single_log_handler(logging.INFO, RequireDebugTrue())

    run_and_settle(succeeding_handler)
    assert built_results == (["from_claim", "from_ended_attempt"] if debug else [])


def test_no_result_is_built_for_a_success_if_only_errors_are_logged(
    run_and_settle, built_results, use_single_log_handler
):
    use_single_log_handler(logging.ERROR)
    run_and_settle(succeeding_handler)
    assert built_results == []


def test_a_result_is_built_for_djangos_log_lines_if_their_level_is_on(run_and_settle, built_results, caplog):
    with caplog.at_level(logging.INFO, tasks_logger.name):
        run_and_settle(succeeding_handler)
    assert built_results == ["from_claim", "from_ended_attempt"]
    assert len([record for record in caplog.records if record.name == tasks_logger.name]) == 2


def test_a_result_is_built_when_somebody_listens(run_and_settle, built_results, received_signals):
    run_and_settle(succeeding_handler)
    assert built_results == ["from_claim", "from_ended_attempt"]


def test_task_started_receiver_check_is_cached_until_refreshed(
    run_and_settle, reporter, use_single_log_handler, request
):
    """And at each start where nothing is claimed, as above."""
    starts = []

    def receive(**given):
        starts.append(given)

    use_single_log_handler(logging.ERROR)
    reporter.refresh_start_receivers_flag()
    task_started.connect(receive)
    request.addfinalizer(lambda: task_started.disconnect(receive))
    execution = run_and_settle(succeeding_handler)
    assert not starts

    second = Reporter()
    second.start()
    second.refresh_start_receivers_flag()
    second.report_started(execution)
    second.stop(5.0)

    assert len(starts) == 1


def test_no_result_is_built_for_a_retry(run_and_settle, built_results, use_single_log_handler):
    use_single_log_handler(logging.ERROR)
    run_and_settle(failing_handler)
    assert built_results == []


def test_result_is_built_for_a_final_failure_if_errors_are_logged(
    run_and_settle, built_results, use_single_log_handler
):
    use_single_log_handler(logging.ERROR)
    run_and_settle(failing_handler, max_attempts=1)
    assert built_results == ["from_ended_attempt"]


# Levels.


@pytest.mark.parametrize(
    ("handler", "changes", "level"),
    [
        (succeeding_handler, {}, logging.INFO),
        (snoozing_handler, {}, logging.INFO),
        (failing_handler, {"max_attempts": 2}, logging.WARNING),
        (failing_handler, {"max_attempts": 1}, logging.ERROR),
        (succeeding_handler, {"payload": "[]"}, logging.WARNING),
        (succeeding_handler, {"payload": "[]", "unroutable_for": 9.0}, logging.ERROR),
    ],
    ids=["success", "snooze", "retried", "last failure", "unroutable", "quarantined"],
)
def test_attempt_ended_log_level_depends_on_the_outcome(run_and_settle, caplog, handler, changes, level):
    with caplog.at_level(logging.INFO, "django_backwave.worker"):
        run_and_settle(handler, **changes)

    [record] = [r for r in caplog.records if r.getMessage().startswith("action=attempt_ended")]
    assert record.levelno == level


def test_log_lines_are_written_in_the_handlers_context(run_and_settle):
    seen = []

    class Look(logging.Handler):
        def emit(self, record):
            if "attempt_ended" in record.getMessage():
                seen.append(SETTING.get())

    logger, look = logging.getLogger("django_backwave.worker"), Look()
    logger.addHandler(look)
    logger.setLevel(logging.INFO)
    try:
        run_and_settle(succeeding_handler)
    finally:
        logger.removeHandler(look)
        logger.setLevel(logging.NOTSET)
    assert seen == ["the handler's"]


@pytest.mark.parametrize("is_heard", [False, True])
def test_a_success_has_the_same_line_whether_or_not_it_has_a_signal(
    run_and_settle, caplog, monkeypatch, is_heard
):
    monkeypatch.setattr(reporter_module, "has_success_receivers", lambda: is_heard)
    with caplog.at_level(logging.INFO, "django_backwave.worker"):
        execution = run_and_settle(succeeding_handler, queue="my mail")

    [record] = [r for r in caplog.records if r.getMessage().startswith("action=attempt_ended")]
    assert record.args == (execution.job.job_id, NAME, '"my mail"', 1, "succeeded", execution.seconds, "")


def test_signal_queue_behind_a_slow_receiver_is_bounded_and_drops_successes_first(
    monkeypatch, reporter, caplog
):
    """Successes give way first: of an attempt that ended otherwise there is more to tell."""
    monkeypatch.setattr(reporter_module, "MAX_QUEUE_LENGTH", 8)
    go, busy, heard = threading.Event(), threading.Event(), []

    def receive(task_result, **_):
        busy.set()
        assert go.wait(WAIT_TIMEOUT)
        heard.append(task_result.status)

    def end(handler):
        monkeypatch.setattr(
            registry, "resolve", lambda _: BackWaveTask.unchecked(func=handler, job_name=NAME)
        )
        job = make_claimed(name=NAME, attempt=1, max_attempts=1)
        switch = StopSwitch(lease_ends=60.0, clock=lambda: 0.0)
        execution = Execution(
            job,
            ResolvedHandler.for_name(job.name),
            SharedAttemptSettings("host:1:a", "default"),
            switch,
            claimed_at=0.0,
        )
        execution.run()
        reporter.report_settled([(execution, SettleVerdict.APPLIED)], grace=0.0)

    task_finished.connect(receive)
    try:
        end(succeeding_handler)
        assert busy.wait(WAIT_TIMEOUT)
        for _ in range(20):
            end(succeeding_handler)
        for _ in range(20):
            end(failing_handler)
        go.set()
        assert reporter.said()
    finally:
        task_finished.disconnect(receive)

    assert heard == [TaskResultStatus.SUCCESSFUL] * 5 + [TaskResultStatus.FAILED] * 4
    assert "action=notify_behind untold=32: log lines and signals were dropped" in caplog.text


def test_failed_handlers_locals_are_freed_after_reporting(run_and_settle, monkeypatch):
    """Its exception's traceback has the handler's frame, and that everything in it."""
    held = []
    monkeypatch.setattr(logging.getLogger("django_backwave"), "disabled", True)
    monkeypatch.setattr(logging.getLogger("django_backwave.worker"), "disabled", True)

    class Large:
        pass

    def handler():
        large = Large()
        held.append(weakref.ref(large))
        raise ValueError("no stock")

    gc.disable()
    try:
        run_and_settle(handler)
        assert held[0]() is None
    finally:
        gc.enable()


# What does not come back.


def test_hanging_receiver_is_logged_once(reporter, caplog, monkeypatch):
    monkeypatch.setattr(reporter_module, "HUNG_AFTER_SECONDS", 0.0)
    begun, go = threading.Event(), threading.Event()

    def hang(_):
        begun.set()
        go.wait(WAIT_TIMEOUT)

    with caplog.at_level(logging.ERROR, "django_backwave.worker"):
        reporter.put(hang)
        assert begun.wait(WAIT_TIMEOUT)
        for _ in range(3):
            reporter.log_delays()
        wait_until(lambda: caplog.messages)
        go.set()
        assert reporter.said()
        reporter.log_delays()

    [message] = caplog.messages
    assert message.startswith(
        "action=notify_stuck: a receiver of a signal, or a log handler, does not return"
    )


def test_exceptions_are_dropped_from_reports_beyond_max_queued_exceptions(
    run_and_settle, caplog, monkeypatch
):
    """Each holds all that its handler had loaded."""
    monkeypatch.setattr(reporter_module, "MAX_QUEUED_EXCEPTIONS", -1)
    with caplog.at_level(logging.WARNING, "django_backwave.worker"):
        run_and_settle(failing_handler)

    [record] = [each for each in caplog.records if "outcome=failed" in each.getMessage()]
    assert not record.exc_info or record.exc_info[1] is None


def test_reporter_stop_logs_the_number_of_unsent_signals(reporter, caplog):
    begun, go = threading.Event(), threading.Event()
    reporter.put(lambda _: begun.set() or go.wait(WAIT_TIMEOUT))
    for _ in range(2):
        reporter.put(bool)
    assert begun.wait(WAIT_TIMEOUT)

    reporter.stop(timeout=0.0)

    wait_until(lambda: "action=notify_behind untold=3" in caplog.text)
    go.set()
