"""Each end of a task reaches its result, its errbacks and its chord, and the chord only once."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from itertools import count
from unittest import mock

import pytest
from celery import chord, group, signals
from celery.exceptions import NotRegistered, SoftTimeLimitExceeded, TimeLimitExceeded
from django.db import OperationalError, connection, connections

from django_backwave import JobState, operations
from django_backwave.contrib.celery.messages import Message
from django_backwave.contrib.celery.sending import OutgoingTask
from django_backwave.core.outcome import DATA_REFUSED, timeout_outcome
from django_backwave.core.protocol import Report
from django_backwave.models import Job
from django_backwave.store.claim.claim import claim
from django_backwave.store.common.claim_types import ClaimRequest
from django_backwave.store.running import celery_marks as store
from django_backwave.store.settle.settle import settle
from django_backwave.testing import run_jobs
from tests.store.races import has_lock_waiters
from tests.support.processes import read_journal, wait_until

pytestmark = pytest.mark.django_db


def run_and_get_outcomes(**span):
    return [each.outcome for each in run_jobs(until=timedelta(**span or {"minutes": 5}), raise_errors=False)]


def job_ids_named(name):
    return list(Job.objects.filter(name=name).values_list("pk", flat=True))


def test_a_requeued_member_is_not_counted_again(tasks, chord_member_states):
    chord([tasks.fail.si(), tasks.note.si("late").set(countdown=3600)])(tasks.total.s())
    run_and_get_outcomes()
    for _ in range(2):
        operations.cancel(job_ids_named("note"))
        operations.requeue(job_ids_named("note") + job_ids_named("fail"))

    assert sorted(run_and_get_outcomes(hours=2)) == ["failed", "succeeded"]
    assert chord_member_states == ["FAILURE", "REVOKED"]


@pytest.mark.parametrize(("is_cancelled", "count"), [(False, "FAILURE"), (True, "SUCCESS")])
def test_a_chain_in_a_chord_is_counted_once_after_a_requeue(tasks, chord_member_states, is_cancelled, count):
    chord([tasks.books.si("shop") | tasks.add.si(1, 1) | tasks.note.si("last"), tasks.spell.si(1)])(
        tasks.total.s()
    )
    if is_cancelled:
        operations.cancel(job_ids_named("books"))
    with mock.patch.object(tasks.apps, "get_model", side_effect=OSError):
        run_and_get_outcomes()
    operations.requeue(job_ids_named("books"))
    run_and_get_outcomes()

    assert (read_journal(tasks.JOURNAL), sorted(chord_member_states)) == (["last"], [count, "SUCCESS"])


def test_a_member_that_ends_in_a_chord_of_its_own_is_counted_once_after_a_requeue(tasks, chord_member_states):
    inner = tasks.books.si("shop") | group(tasks.add.si(1, 1), tasks.add.si(2, 2)) | tasks.total.s()
    chord([inner, tasks.spell.si(1)])(tasks.note.s())
    with mock.patch.object(tasks.apps, "get_model", side_effect=OSError):
        run_and_get_outcomes()
    assert sorted(chord_member_states) == ["FAILURE", "SUCCESS"]
    operations.requeue(job_ids_named("books"))
    run_and_get_outcomes()

    bodies = [Message.from_job(job).request().chord for job in Job.objects.filter(name="add")]
    assert [(each["task"], each["options"].get("chord")) for each in bodies] == [("total", None)] * 2


@pytest.mark.parametrize("spelled", [str, lambda id: id.hex.upper()])
def test_a_revoke_by_an_earlier_job_s_id_reaches_the_retry(tasks, spelled):
    sent = tasks.flaky.delay(1, queue="mail", countdown=3600)
    [first] = job_ids_named("flaky")
    run_and_get_outcomes()

    tasks.app.control.revoke(spelled(first))

    assert (sent.state, Job.objects.get(queue="mail").state) == ("REVOKED", JobState.CANCELLED)


STOPS = {
    "revoke": lambda sent: sent.revoke(),
    "terminate": lambda sent: sent.revoke(terminate=True),
    "cancel": lambda _: operations.cancel(
        Job.objects.filter(state=JobState.RUNNING).values_list("pk", flat=True)
    ),
}


@contextmanager
def stop_task_during_run(number, sent, stop):
    """Stop a task once this run of it has started."""
    runs = count(1)

    def started(**_):
        if next(runs) == number:
            STOPS[stop](sent)

    signals.task_prerun.connect(started)
    yield
    signals.task_prerun.disconnect(started)
    assert next(runs) == number + 1, "it has run again"


@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize(
    ("name", "args", "kwargs", "number", "result"),
    [
        ("flaky", [20], {}, 1, "REVOKED"),
        ("flaky", [20], {}, 8, "REVOKED"),
        ("flaky", [20], {"queue": "mail"}, 1, "REVOKED"),
        ("replaced", [], {}, 1, "REVOKED"),
        ("moves", [{"countdown": 1}], {}, 1, "REVOKED"),
        ("retries_and_fails", [], {}, 1, "FAILURE"),
    ],
)
def test_cancelled_or_revoked_task_enqueues_no_follow_up_job(tasks, stop, name, args, kwargs, number, result):
    sent = tasks.app.tasks[name].delay(*args, **kwargs)

    with stop_task_during_run(number, sent, stop):
        run_and_get_outcomes()

    assert (Job.objects.count(), sent.state) == (1, result)


def test_cancelled_task_can_retry_as_a_new_job_after_a_requeue(tasks):
    sent = tasks.flaky.delay(1, queue="mail")
    with stop_task_during_run(1, sent, "cancel"):
        assert run_and_get_outcomes() == ["cancelled"]

    operations.requeue(job_ids_named("flaky"))

    assert run_and_get_outcomes() == ["succeeded"] * 2


@pytest.mark.only_on("postgres", "mysql")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("terminate", [False, True])
def test_revoke_concurrent_with_a_retry_commit_cancels_the_new_job(tasks, terminate):
    sent, write, revokes = tasks.flaky.delay(1, queue="mail", countdown=3600), OutgoingTask.write, []

    def closing(function, **options):
        try:
            return function(**options)
        finally:
            connections.close_all()

    def write_while_revoked(outgoing, **options):
        revokes.append(pool.submit(closing, sent.revoke, terminate=terminate))
        # From another thread: inside a transaction, PostgreSQL's list of sessions stays as it was.
        wait_until(lambda: pool.submit(closing, has_lock_waiters).result() or revokes[0].done())
        write(outgoing, **options)

    with ThreadPoolExecutor(2) as pool, mock.patch.object(OutgoingTask, "write", write_while_revoked):
        run_jobs()
        revokes[0].result()

    assert (Job.objects.get(queue="mail").state, sent.state) == (JobState.CANCELLED, "REVOKED")


def test_a_revoke_keeps_the_state_of_a_task_that_runs_elsewhere(tasks):
    tasks.app.backend.mark_as_started("elsewhere")

    tasks.app.control.revoke("elsewhere")

    assert tasks.app.AsyncResult("elsewhere").state == "STARTED"


@pytest.mark.parametrize("state", ["PENDING", "STARTED"])
def test_a_revoke_reaches_the_end_of_the_chain_that_has_replaced_a_task(tasks, state):
    sent = tasks.replaced.delay()
    sent.backend.store_result(sent.id, None, state)
    with stop_task_during_run(2, sent, "revoke"):
        run_and_get_outcomes()

    assert (sent.state, len(job_ids_named("add"))) == ("REVOKED", 1)


def test_a_requeued_task_that_replaces_itself_with_a_chain_runs_all_of_it(tasks):
    sent = (tasks.replaced.s() | tasks.note.s()).delay()
    with stop_task_during_run(1, sent.parent, "revoke"):
        assert run_and_get_outcomes() == ["cancelled"]

    operations.requeue(job_ids_named("replaced"))
    run_and_get_outcomes()

    assert read_journal(tasks.JOURNAL) == ["7"]


def interrupt_first_attempt(outcome):
    """End the first attempt of the only task, which has started."""
    [job] = claim(ClaimRequest("celery", 1, 1, 60.0), worker="w", using="default").jobs
    store.mark_started(job.key, worker="w", using="default")
    settle([Report(job, outcome, 0.0, 0.0)], worker="w", unroutable_grace=60.0, using="default")


@pytest.mark.parametrize("outcome", [timeout_outcome(5), DATA_REFUSED], ids=["timed out", "lost"])
def test_an_errback_that_raises_does_not_repeat_the_others(tasks, caplog, outcome):
    sent = tasks.add.apply_async([1, 2], time_limit=5, link_error=[tasks.errback.s(), tasks.raises_back.s()])
    interrupt_first_attempt(outcome)

    assert run_and_get_outcomes() == ["failed"]
    assert read_journal(tasks.JOURNAL) == [f"errback {type(sent.result).__name__}"]
    assert type(sent.result).__name__ in Job.objects.get().cause
    assert "no such channel" in caplog.text


def test_task_failure_is_sent_once_if_on_failure_raises_after_a_timeout(tasks):
    tasks.add.apply_async([1, 2], time_limit=5)
    interrupt_first_attempt(timeout_outcome(5))

    with (
        mock.patch.object(tasks.add, "on_failure", side_effect=LookupError),
        mock.patch.object(signals.task_failure, "send") as send,
    ):
        assert run_and_get_outcomes() == ["failed"]

    assert [type(each.kwargs["exception"]) for each in send.call_args_list] == [TimeLimitExceeded]


@pytest.mark.parametrize("effect", [None, LookupError])
def test_an_on_timeout_that_stores_nothing_leaves_no_result_pending(tasks, effect):
    sent = tasks.heard.apply_async([0], time_limit=5, link_error=tasks.errback.s())
    interrupt_first_attempt(timeout_outcome(5))

    with mock.patch.object(tasks.Heard, "on_timeout", side_effect=effect, create=True):
        assert run_and_get_outcomes() == ["failed"]

    assert isinstance(sent.result, TimeLimitExceeded)
    assert read_journal(tasks.JOURNAL) == ["on_failure TimeLimitExceeded", "errback TimeLimitExceeded"]


def test_custom_request_class_gets_on_failure_for_timeouts_and_errors(tasks):
    sent = tasks.heard.apply_async([0], time_limit=5, link_error=tasks.errback.s())
    interrupt_first_attempt(timeout_outcome(5))

    def failed(exception, **_):
        tasks.note("task_failure", type(exception).__name__)

    signals.task_failure.connect(failed)
    run_and_get_outcomes()
    signals.task_failure.disconnect(failed)
    for divisor in (0, 1):
        tasks.heard.delay(divisor)
        run_and_get_outcomes()

    assert isinstance(sent.result, TimeLimitExceeded)
    assert sorted(read_journal(tasks.JOURNAL)) == [
        "errback TimeLimitExceeded",
        "on_failure TimeLimitExceeded",
        "on_failure ZeroDivisionError",
        "task_failure TimeLimitExceeded",
    ]


def test_an_unknown_task_ends_its_chain_its_errbacks_and_its_chord(tasks, chord_member_states):
    unknown = tasks.app.signature("nobody.has.it")
    last = (unknown.clone().on_error(tasks.errback.s()) | tasks.note.s()).delay()
    chord([unknown.clone(), tasks.add.si(1, 2)])(tasks.total.s())

    run_and_get_outcomes(days=1)
    assert isinstance(last.result, NotRegistered)
    assert (read_journal(tasks.JOURNAL), chord_member_states) == (
        ["errback NotRegistered"],
        ["SUCCESS", "FAILURE"],
    )


def test_a_task_that_is_due_after_its_expiry_never_runs(tasks):
    sent = tasks.note.apply_async(["ran"], countdown=200, expires=100)

    assert (run_and_get_outcomes(), sent.state) == (["cancelled"], "REVOKED")


def failing_result_backend(tasks, fails):
    """Make the backend raise for the states for which `fails` is true."""
    store = tasks.app.backend._store_result

    def perhaps(task_id, result, state, *args, **kwargs):
        if fails(state):
            raise OSError("the backend is away")
        return store(task_id, result, state, *args, **kwargs)

    return mock.patch.object(tasks.app.backend, "_store_result", perhaps)


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_storing_a_failure_is_retried_after_a_result_backend_error(tasks):
    sent, answers = tasks.fail.apply_async(link_error=tasks.errback.s()), iter([True] * 2)

    with failing_result_backend(tasks, lambda _: next(answers, False)):
        assert run_and_get_outcomes() == ["failed"]
    assert (sent.state, len(read_journal(tasks.JOURNAL))) == ("FAILURE", 1)


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_result_backend_outage_does_not_run_the_task_again(tasks, caplog):
    tasks.raises_late.delay(None)

    with failing_result_backend(tasks, lambda _: True):
        assert (run_and_get_outcomes(), read_journal(tasks.JOURNAL)) == (["failed"], ["start"])
    job = Job.objects.get()
    assert (job.state, job.cause) == (JobState.DEAD_LETTERED, "OSError: the backend is away")
    assert f"action=result_not_stored job={job.pk}" in caplog.text


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
def test_a_retry_is_kept_when_the_tracer_cannot_store_it(tasks):
    sent = tasks.flaky.delay(1)

    with failing_result_backend(tasks, lambda state: state != "SUCCESS"):
        run_and_get_outcomes()
    assert sent.result == [1, None]


@pytest.mark.only_on("postgres")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("sql", "error"),
    [("pg_sleep(300)", SoftTimeLimitExceeded), ("pg_terminate_backend(pg_backend_pid())", OperationalError)],
)
def test_results_in_the_database_are_stored_after_a_task_has_broken_its_connection(tasks, sql, error):
    sent = tasks.asks.apply_async([sql], soft_time_limit=1)

    with failing_result_backend(tasks, lambda _: not Job.objects.exists()):  # a query, as django-db makes one
        assert run_and_get_outcomes() == ["failed"]
    assert isinstance(sent.result, error)
    assert Job.objects.get().cause.startswith(error.__name__)
    with connection.cursor() as cursor:  # the server doesn't notice that the client is gone
        cursor.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE datname = current_database() AND query = %s",
            [f"SELECT {sql}"],
        )
