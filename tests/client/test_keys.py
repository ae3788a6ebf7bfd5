"""Keys through the API: what names logical work, and what an enqueue comes to that meets a generation."""

from __future__ import annotations

import json
import pickle
from datetime import datetime, timedelta
from functools import partial

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.http import HttpResponse
from django.tasks.signals import task_enqueued
from django.test import Client
from django.urls import path

from django_backwave import JobState, enqueue_many, job
from django_backwave.client.backend_lookup import DEFAULT_BACKEND
from django_backwave.client.jobs import BackWaveTask, aenqueue_many
from django_backwave.core.keys import OnConflict, Window
from django_backwave.exceptions import (
    BackWaveError,
    DuplicateKey,
    ForeignTransaction,
    InvalidArguments,
    InvalidJob,
    KeyBusy,
    KeyConflict,
)
from django_backwave.models import Job, Key
from django_backwave.store.maintenance.retention import prune
from tests.api import handlers
from tests.client import keyed_handlers
from tests.support.factories import WORKER, claim, make_report, settle_reports

pytestmark = pytest.mark.django_db
without_database = pytest.mark.django_db(databases=[])

send_receipt = handlers.send_receipt


def complete_next_job(queue="mail"):
    """Run the next job of a queue to its success."""
    [taken] = claim(queue, 1, worker=WORKER, lease=60.0, using="default")
    settle_reports(make_report(taken), now=None)
    return taken


def enqueue_and_get_key(task, *args, **kwargs):
    return task.enqueue(*args, **kwargs).key


def define_job(**options):
    """Define a job that nobody else knows."""
    return BackWaveTask(func=handlers.plain, name="defined-for-a-test", backend=DEFAULT_BACKEND, **options)


# What makes a key.


def test_key_template_is_formatted_with_arguments_and_their_defaults():
    assert enqueue_and_get_key(keyed_handlers.receipt, 7) == "receipt:7:1"
    assert enqueue_and_get_key(keyed_handlers.receipt, order_id="A b", copy=2.5) == "receipt:A b:2.5"
    assert enqueue_and_get_key(keyed_handlers.receipt, True) == "receipt:True:1"
    assert enqueue_and_get_key(keyed_handlers.padded, 7) == "000007-{}"


def test_enum_member_and_its_value_give_the_same_key():
    """The members of an enum are their values in the payload, too."""
    assert (
        keyed_handlers.receipt.enqueue(keyed_handlers.Size.LARGE).id
        == keyed_handlers.receipt.enqueue("large").id
    )
    assert (
        keyed_handlers.receipt.enqueue(keyed_handlers.Level.HIGH).id == keyed_handlers.receipt.enqueue(3).id
    )


def test_braces_and_percent_signs_in_arguments_are_not_interpolated():
    for text in ("{copy}", "{0}", "%s", "{copy.__class__}", "{"):
        assert enqueue_and_get_key(keyed_handlers.receipt, text) == f"receipt:{text}:1"


def test_key_function_computes_the_key_from_the_arguments():
    first = keyed_handlers.report.enqueue("sales", year=2026, pages=["x" * 9999])
    assert len(first.key) == 64
    with pytest.raises(DuplicateKey):
        keyed_handlers.report.enqueue("sales", pages=["x" * 9999], year=2026)
    assert keyed_handlers.report.enqueue("sales", year=2027).created


def test_using_key_overrides_the_jobs_key_and_is_not_a_template():
    assert enqueue_and_get_key(keyed_handlers.receipt.using(key="{7}"), 7) == "{7}"
    assert enqueue_and_get_key(
        keyed_handlers.receipt.using(key=keyed_handlers.key_of_report), "7"
    ) == keyed_handlers.key_of_report("7")
    assert enqueue_and_get_key(keyed_handlers.keyless.using(key="k"), 7) == "k"
    assert enqueue_and_get_key(keyed_handlers.keyless, 7) is None


@pytest.mark.parametrize(
    ("value", "told"),
    [
        ([1], "with a single primary key, got [1]"),
        (None, "with a single primary key, got None"),
        ("x" * 300, "must have 1 to 255 characters, got 310"),
    ],
)
def test_an_argument_that_makes_no_key_is_refused(value, told, django_assert_num_queries):
    with django_assert_num_queries(0), pytest.raises(InvalidJob) as caught:
        keyed_handlers.receipt.enqueue(value)

    assert told in str(caught.value)
    assert "key of tests.client.keyed_handlers.receipt" in str(caught.value)


@pytest.mark.parametrize(
    ("text", "value"),
    [("{order_id:d}", "x"), ("{order_id:c}", 10**10), ("{order_id:f}", 10**400)],
    ids=["text", "sign", "number"],
)
def test_an_argument_that_does_not_fit_its_format_is_refused(text, value, django_assert_num_queries):
    task = define_job(key=text)
    with django_assert_num_queries(0), pytest.raises(InvalidArguments, match="cannot be made"):
        task.enqueue(value)


def test_key_function_that_raises_or_returns_a_non_string_aborts_the_enqueue(django_assert_num_queries):
    with django_assert_num_queries(0):
        with pytest.raises(InvalidArguments, match=r"ZeroDivisionError.* raised by number_of\."):
            keyed_handlers.numbered.enqueue(0)
        with pytest.raises(
            InvalidJob, match=r"key of tests\.client\.keyed_handlers\.numbered must be a string, got 7"
        ):
            keyed_handlers.numbered.enqueue(1)


def test_enqueue_many_key_error_notes_the_index_of_the_call():
    with pytest.raises(InvalidArguments) as caught:
        enqueue_many(keyed_handlers.numbered.using(key=keyed_handlers.reciprocal), [((7,), {}), ((0,), {})])

    assert caught.value.__notes__ == ["It is number 1 of the calls, counted from 0."]
    assert not Job.objects.exists()


# What is refused where it is written.


@without_database
@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("{order}", "names 'order', which is not a parameter of the function. The parameters are: order_id."),
        ("{order_id.real}", "may name arguments only"),
        ("{order_id.__class__}", "may name arguments only"),
        ("{order_id[0]}", "may name arguments only"),
        ("{order_id!r}", "may name arguments only"),
        ("{order_id:{order_id}}", "may name arguments only"),
        ("{}", "may name arguments only"),
        ("{0}", "may name arguments only"),
        ("{order_id", "is not a valid format"),
        ("}", "is not a valid format"),
    ],
)
def test_key_template_may_only_reference_parameter_names(text, told):
    with pytest.raises(InvalidJob) as caught:
        define_job(key=text)

    assert str(caught.value).startswith("key of tests.api.handlers.plain ")
    assert told in str(caught.value)


@without_database
@pytest.mark.parametrize(
    "function",
    [lambda order_id: "k", partial(keyed_handlers.key_of_report, "x"), keyed_handlers.later],
    ids=["lambda", "partial", "coroutine"],
)
def test_key_function_must_be_a_sync_module_level_function(function):
    with pytest.raises(InvalidJob, match="must be a plain module-level function"):
        define_job(key=function)


@without_database
@pytest.mark.parametrize(
    ("option", "value", "told"),
    [
        ("key", 7, "must be a string or a function, got 7"),
        ("on_conflict", "ignore", "one of 'return', 'new_generation', 'reject', 'replace', got 'ignore'"),
        ("unique_for", "always", "one of 'forever', 'unless_failed', 'unfinished', 'pending', or from 1 to"),
        ("unique_for", 0.5, "got 0.5"),
        ("unique_for", True, "got True"),
        ("unique_for", float("nan"), "got nan"),
        ("unique_for", timedelta(seconds=-1), "got datetime.timedelta(days=-1, seconds=86399)"),
        ("unique_for", None, "got None"),
    ],
)
def test_invalid_key_on_conflict_and_unique_for_values_are_refused(option, value, told):
    with pytest.raises(InvalidJob) as caught:
        define_job(**{option: value})

    assert str(caught.value).startswith(f"{option} of tests.api.handlers.plain must be ")
    assert told in str(caught.value)


@without_database
@pytest.mark.parametrize("key", ["", "k" * 256, "a\0b", "\ud800"])
def test_empty_overlong_or_unstorable_key_is_refused(key):
    with pytest.raises(InvalidJob):
        keyed_handlers.receipt.using(key=key)


@without_database
def test_unique_for_and_on_conflict_are_normalized_to_enums_or_seconds():
    assert keyed_handlers.report.unique_for == 3600.0
    assert keyed_handlers.report.on_conflict is OnConflict.REJECT
    assert keyed_handlers.receipt.unique_for is Window.FOREVER
    assert keyed_handlers.receipt.on_conflict is OnConflict.RETURN
    assert keyed_handlers.receipt.using(unique_for="pending").unique_for is Window.PENDING
    assert keyed_handlers.receipt.using(unique_for=90).unique_for == 90.0


@without_database
def test_a_task_with_a_key_can_be_pickled():
    task = keyed_handlers.report.using(key="k", unique_for="pending", on_conflict="replace")
    for one in (task, keyed_handlers.report, keyed_handlers.receipt.using(key=keyed_handlers.key_of_report)):
        assert pickle.loads(pickle.dumps(one)) == one  # noqa: S301 - our own


# What an enqueue comes to.


def test_duplicate_enqueue_returns_the_existing_job():
    first = send_receipt.using(key="receipt:7").enqueue(7)
    again = send_receipt.using(key="receipt:7").enqueue(8)
    assert (first.created, first.generation, first.key) == (True, 1, "receipt:7")
    assert (again.created, again.generation, again.id) == (False, 1, first.id)
    assert again.args == [7]
    assert Job.objects.count() == 1
    found = send_receipt.get_result(first.id)
    assert (found.key, found.generation, found.created) == ("receipt:7", 1, False)


def test_new_generation_raises_key_busy_until_the_previous_job_finishes():
    task = send_receipt.using(key="k", on_conflict="new_generation")
    first = task.enqueue(7)
    with pytest.raises(KeyBusy) as caught, transaction.atomic():
        task.enqueue(7)
    assert caught.value.result.id == first.id
    assert str(caught.value) == (
        f"Key 'k' of queue 'mail' has generation 1, ready: job {first.id}. on_conflict='new_generation' "
        "needs one that is settled. error.result is that job."
    )
    complete_next_job()
    second = task.enqueue(9)
    assert (second.created, second.generation) == (True, 2)
    assert second.id != first.id
    assert Key.objects.get().generation == 2


def test_reject_raises_duplicate_key_and_replace_updates_a_waiting_job():
    first = send_receipt.using(key="k").enqueue(7)
    with pytest.raises(DuplicateKey, match="has generation 1, ready"):
        send_receipt.using(key="k", on_conflict="reject").enqueue(7)
    replaced = send_receipt.using(key="k", on_conflict="replace", priority=5).enqueue(9)
    assert (replaced.id, replaced.args, replaced.created) == (first.id, [9], False)
    assert Job.objects.get().priority == 5
    complete_next_job()
    with pytest.raises(DuplicateKey, match="succeeded"):
        send_receipt.using(key="k", on_conflict="replace").enqueue(9)


def test_a_started_generation_is_not_replaced():
    send_receipt.using(key="k").enqueue(7)
    claim("mail", 1, worker=WORKER, lease=60.0, using="default")
    with pytest.raises(KeyBusy, match=r"has generation 1, running: .* needs one that has never started"):
        send_receipt.using(key="k", on_conflict="replace").enqueue(9)


def test_unique_for_unfinished_frees_the_key_when_the_job_finishes():
    task = send_receipt.using(key="k", unique_for="unfinished")
    first = task.enqueue(7)
    assert task.enqueue(7).id == first.id
    complete_next_job()
    assert task.enqueue(7).generation == 2


def test_unique_for_timedelta_frees_the_key_after_that_time():
    task = send_receipt.using(key="k", unique_for=timedelta(hours=1))
    task.enqueue(7)
    assert not task.enqueue(7).created
    Key.objects.update(enqueued_at=datetime.fromisoformat("2020-01-01T00:00Z"))
    assert task.enqueue(7).generation == 2


def test_key_used_by_another_job_name_raises_duplicate_key():
    first = keyed_handlers.keyless.using(key="k").enqueue(7)
    with pytest.raises(DuplicateKey) as caught:
        send_receipt.using(key="k", queue_name="default").enqueue(7)
    assert caught.value.result.id == first.id
    assert str(caught.value) == (
        "Key 'k' of queue 'default' is already used by jobs named 'tests.client.keyed_handlers.keyless', so "
        "'send-receipt' can't use it. Choose another key or another queue."
    )


def test_key_of_a_pruned_job_with_another_name_still_raises_duplicate_key():
    first = keyed_handlers.keyless.using(key="k", queue_name="mail").enqueue(7)
    Job.objects.all().delete()
    with pytest.raises(DuplicateKey) as caught:
        send_receipt.using(key="k").enqueue(7)

    there = caught.value.result
    assert (there.handle, there.handle.name, there.handle.queue) == (
        first.handle,
        "tests.client.keyed_handlers.keyless",
        "mail",
    )
    assert there.task.module_path == "tests.client.keyed_handlers.keyless"


def test_duplicate_of_a_pruned_job_returns_its_id_and_final_state():
    """By its key: how it ended; its arguments are gone, and those of the enqueue stand for them."""
    first = send_receipt.using(key="k", tags=["vip"]).enqueue(7)
    complete_next_job()
    assert prune(keep_done=0.0, keep_dead=0.0, using="default") == 1

    again = send_receipt.using(key="k").enqueue(8)

    assert (again.id, again.generation, again.created, again.key) == (first.id, 1, False, "k")
    assert (again.state, again.is_finished, again.cause) == (JobState.SUCCEEDED, True, "pruned")
    assert (again.args, again.tags, again.enqueued_at) == ([8], (), Key.objects.get().enqueued_at)
    with pytest.raises(DuplicateKey, match="has generation 1, succeeded") as caught:
        send_receipt.using(key="k", on_conflict="reject").enqueue(8)
    assert caught.value.result.id == first.id


def test_duplicate_of_a_concurrently_pruned_job_returns_its_final_state(monkeypatch):
    """Between the answer of the store and the reading of the row."""
    from django_backwave.store.reads import lookups

    first = send_receipt.using(key="k").enqueue(7)
    complete_next_job()
    monkeypatch.setattr(lookups, "find_records", lambda *_, **__: {})

    again = send_receipt.using(key="k").enqueue(7)

    assert (again.id, again.state) == (first.id, JobState.SUCCEEDED)


def test_duplicate_enqueue_runs_at_most_12_queries(django_assert_max_num_queries):
    task = send_receipt.using(key="k")
    task.enqueue(7)
    with django_assert_max_num_queries(12):  # those of the store; a savepoint; the job, its attempts and tags
        task.enqueue(7)


def test_seconds_until_it_expires_count_from_the_enqueue():
    result = send_receipt.using(key="k", expires=60).enqueue(7)
    row = Job.objects.get()
    assert row.expires_at - row.enqueued_at == timedelta(seconds=60)

    send_receipt.using(key="k", expires=600, on_conflict="replace").enqueue(7)
    row = Job.objects.get(pk=result.id)
    assert row.expires_at - row.due_at == timedelta(seconds=600)


def test_duplicate_enqueue_updates_headers_only_when_it_replaces(settings):
    from tests.client import hooks

    settings.BACKWAVE = {"ON_ENQUEUE": ["tests.client.hooks.tenant"]}
    told = []
    for on_conflict, tenant in (("return", "acme"), ("return", "other"), ("replace", "third")):
        token = hooks.TENANT.set(tenant)
        try:
            send_receipt.using(key="k", on_conflict=on_conflict).enqueue(7)
        finally:
            hooks.TENANT.reset(token)
        told.append(json.dumps(Job.objects.get().headers))

    assert "acme" in told[0]
    assert told[1] == told[0]
    assert "third" in told[2]


@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/New_York"])
def test_unique_for_window_works_when_use_tz_is_off(settings, zone):
    settings.USE_TZ, settings.TIME_ZONE = False, zone
    task = send_receipt.using(key="k", unique_for=timedelta(hours=1), expires=60)
    first, again = task.enqueue(7), task.enqueue(7)

    assert (again.id, again.created) == (first.id, False)
    assert first.enqueued_at.tzinfo is None
    assert abs(first.enqueued_at - again.enqueued_at) < timedelta(seconds=1)
    Key.objects.update(enqueued_at=Key.objects.get().enqueued_at - timedelta(hours=1))
    assert task.enqueue(7).generation == 2


# Many.


def test_enqueue_many_with_one_key_creates_one_job():
    results = enqueue_many(send_receipt.using(key="k"), [((n,), {}) for n in range(3)])
    assert [result.created for result in results] == [True, False, False]
    assert len({result.id for result in results}) == 1
    assert results[2].args == [0]


def test_enqueue_many_deduplicates_each_call_by_its_own_key():
    keyed_handlers.receipt.enqueue(2)
    results = enqueue_many(keyed_handlers.receipt, [((n,), {}) for n in (3, 2, 1, 3)])
    assert [(result.args, result.created) for result in results] == [
        ([3], True),
        ([2], False),
        ([1], True),
        ([3], False),
    ]
    assert enqueue_many(keyed_handlers.receipt, []) == []


def test_enqueue_many_with_replace_keeps_the_last_arguments():
    results = enqueue_many(send_receipt.using(key="k", on_conflict="replace"), [((n,), {}) for n in range(3)])
    assert [(result.args, result.created) for result in results] == [([2], True), ([2], False), ([2], False)]


@pytest.mark.parametrize(("on_conflict", "error"), [("reject", DuplicateKey), ("new_generation", KeyBusy)])
def test_key_conflict_in_enqueue_many_writes_nothing_and_keeps_the_transaction_usable(on_conflict, error):
    """And the caller's transaction stays usable."""
    first = keyed_handlers.receipt.enqueue(2)
    task = keyed_handlers.receipt.using(on_conflict=on_conflict)
    with transaction.atomic():
        with pytest.raises(error) as caught:
            enqueue_many(task, [((n,), {}) for n in (1, 2, 3)])
        assert Job.objects.count() == 1
        with pytest.raises(error):
            task.enqueue(2)
        keyed_handlers.receipt.enqueue(4)

    assert caught.value.result.id == first.id
    assert caught.value.__notes__ == ["It is number 1 of the calls, counted from 0."]
    assert Job.objects.count() == 2


@pytest.mark.parametrize(("on_conflict", "error"), [("reject", DuplicateKey), ("new_generation", KeyBusy)])
def test_key_conflict_within_one_batch_raises_an_error_without_a_result(on_conflict, error):
    """Then no job is: the error has no result."""
    with pytest.raises(error) as caught:
        enqueue_many(keyed_handlers.receipt.using(on_conflict=on_conflict), [((n,), {}) for n in (1, 2, 1)])

    assert caught.value.result is None
    assert str(caught.value) == (
        f"Key 'receipt:1:1' of queue 'mail' is also used by call 0, and on_conflict={on_conflict!r} allows "
        "only one of them. Nothing was enqueued."
    )
    assert caught.value.__notes__ == ["It is number 2 of the calls, counted from 0."]
    assert not Job.objects.exists()


# Errors.


@pytest.mark.parametrize("error", [DuplicateKey, KeyBusy])
def test_key_conflict_errors_are_picklable_backwave_errors(error):
    result = send_receipt.using(key="k").enqueue(7)
    conflict = pickle.loads(pickle.dumps(error("it is there", result)))  # noqa: S301 - our own

    assert isinstance(conflict, KeyConflict)
    assert isinstance(conflict, BackWaveError)
    assert (str(conflict), conflict.result.id) == ("it is there", result.id)


def test_a_requeue_is_refused_while_another_generation_is_unfinished():
    task = send_receipt.using(key="k", on_conflict="new_generation")
    first = task.enqueue(7)
    first.cancel()
    second = task.enqueue(7)

    with pytest.raises(KeyBusy) as caught:
        first.requeue()

    assert caught.value.result.id == second.id
    assert str(caught.value) == (
        f"Job {first.id} is generation 1 of key 'k' of queue 'mail', and generation 2 of it is ready. Wait "
        "for that one, or cancel it, before you requeue another."
    )
    second.cancel()
    first.requeue()
    assert send_receipt.using(key="k").enqueue(7).id == first.id


# The caller's surroundings.


@pytest.fixture
def signalled_results():
    """Return the results with which `task_enqueued` was sent."""
    results = []

    def hear(task_result, **_):
        results.append((task_result.id, task_result.args))

    task_enqueued.connect(hear)
    yield results
    task_enqueued.disconnect(hear)


def test_task_enqueued_is_sent_only_for_created_or_replaced_jobs(signalled_results):
    task = send_receipt.using(key="k")
    first = task.enqueue(1)
    task.enqueue(2)
    assert signalled_results == [(first.id, [1])]

    task.using(on_conflict="replace").enqueue(3)
    assert signalled_results[1:] == [(first.id, [3])]

    with pytest.raises(DuplicateKey):
        task.using(on_conflict="reject").enqueue(4)
    [second, _] = enqueue_many(keyed_handlers.receipt, [((5,), {}), ((5,), {})])
    assert signalled_results[2:] == [(second.id, [5])]


def test_a_rollback_forgets_the_key():
    with transaction.atomic():
        send_receipt.using(key="k").enqueue(7)
        transaction.set_rollback(True)

    assert send_receipt.using(key="k").enqueue(7).created


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_keyed_enqueue_in_a_transaction_on_another_database_is_refused(django_assert_num_queries):
    with transaction.atomic(using="other"), django_assert_num_queries(0):
        for call in (
            lambda: keyed_handlers.receipt.enqueue(7),
            lambda: enqueue_many(keyed_handlers.receipt, [((7,), {})]),
        ):
            with pytest.raises(ForeignTransaction):
                call()


def view(request):
    result = keyed_handlers.receipt.using(on_conflict=request.GET["on_conflict"]).enqueue(7)
    if "fail" in request.GET:
        raise RuntimeError("the view failed")
    return HttpResponse(f"{result.created} {result.generation}")


def view_catching_conflict(request):
    try:
        keyed_handlers.receipt.using(on_conflict="reject").enqueue(7)
    except DuplicateKey as conflict:
        return HttpResponse(f"{conflict.result.generation} of {Job.objects.count()}")


urlpatterns = [path("view", view), path("careful", view_catching_conflict)]


@pytest.mark.django_db(transaction=True)
def test_atomic_requests_rolls_back_keys_and_survives_a_caught_conflict(monkeypatch, settings):
    """A view that fails forgets the key; one that catches a conflict goes on in its transaction."""
    settings.ROOT_URLCONF = __name__
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    client = Client(raise_request_exception=False)

    def get(where):
        answer = client.get(where)
        return answer.status_code, answer.content.decode() if answer.status_code == 200 else ""

    assert get("/view?on_conflict=return&fail") == (500, "")
    assert not Job.objects.exists()
    assert get("/view?on_conflict=return") == (200, "True 1")
    assert get("/view?on_conflict=return") == (200, "False 1")
    assert get("/view?on_conflict=reject")[0] == 500
    assert get("/careful") == (200, "1 of 1")


@pytest.mark.django_db(transaction=True)
def test_async_api_deduplicates_and_raises_key_conflicts():
    async def ask():
        first = await keyed_handlers.receipt.aenqueue(7)
        again = await keyed_handlers.receipt.aenqueue(7)
        many = await aenqueue_many(keyed_handlers.receipt, [((7,), {}), ((8,), {})])
        with pytest.raises(DuplicateKey):
            await keyed_handlers.receipt.using(on_conflict="reject").aenqueue(7)
        await first.acancel()
        second = await keyed_handlers.receipt.using(on_conflict="new_generation").aenqueue(7)
        with pytest.raises(KeyBusy):
            await first.arequeue()
        return [one.created for one in (first, again, *many)], second.generation

    assert async_to_sync(ask)() == ([True, False, False, True], 2)


def test_job_called_on_an_existing_function_applies_the_key_option():
    """Whoever defines a job by wrapping another's function takes over its key, too."""
    assert job(name="copied", key="k:{order_id}")(handlers.plain).enqueue(7).key == "k:7"


@pytest.mark.parametrize(
    "said", [{"on_conflict": "reject"}, {"unique_for": "unfinished"}, {"unique_for": 60}], ids=str
)
def test_on_conflict_or_unique_for_without_a_key_is_refused(said):
    """Somebody relies on it, and there would be two jobs."""
    task = handlers.send_receipt.using(**said)
    ways = (lambda: task.enqueue(7), lambda: enqueue_many(task, [((7,), {})]), lambda: task.prepare(7))
    for enqueue in ways:
        with pytest.raises(InvalidJob, match="has no key, so its on_conflict and unique_for would do"):
            enqueue()
    assert Job.objects.count() == 0
    assert task.using(key="k").enqueue(7).created


@pytest.mark.parametrize(
    "placeholder",
    ["{order_id}", "{ copy }", "{order_id:06d}", "{copy!r}", '{copy["id"]}', "{copy.hex()}", "{id}/{copy}"],
)
def test_an_f_string_without_its_f_is_refused(placeholder):
    with pytest.raises(InvalidJob, match="Is the f of an f-string missing"):
        keyed_handlers.receipt.using(key=f"receipt:{placeholder}")


@pytest.mark.parametrize(
    "key",
    [
        'r:{"order": 7}',
        'r:{"text": "Dear {copy}"}',
        '["{a}"]',
        "r:{}",
        "r:{'a': 1}",
        "GET /orders/{id}",
        "{order}",
    ],
)
def test_json_and_other_braces_in_a_key_stay(key):
    assert enqueue_and_get_key(keyed_handlers.receipt.using(key=key), 7) == key
