"""What a consumer does with its messages, without a broker. G17 has the guarantee."""

import sys
import threading
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from unittest import mock
from uuid import UUID

import pytest
from django.core.management import call_command
from django.db import DatabaseError, DataError, OperationalError, connection, transaction
from django.utils import translation
from hypothesis import given, settings
from hypothesis import strategies as st

from django_backwave import first_time, operations
from django_backwave.amqp import Message, on_message
from django_backwave.amqp.incoming import parse_amqp_timestamp, to_json_value
from django_backwave.amqp.store import inbox
from django_backwave.client.arguments.payload import to_plain_json
from django_backwave.core.bridge import received_message_id
from django_backwave.core.states import JobState
from django_backwave.core.text.jsontext import decode_json, encode_json
from django_backwave.exceptions import DuplicateJobName, InvalidJob, NotAtomic
from django_backwave.models import Job, Received
from django_backwave.store.maintenance import retention
from django_backwave.testing import receive, run_jobs
from tests.amqp.support import Delivery, make_delivery, recorded_payments
from tests.app.models import Entry

pytestmark = pytest.mark.repeat_on("postgres")


committing = pytest.mark.django_db(transaction=True)


def message_ids_in_jobs():
    return [row.payload["args"][0]["id"] for row in Job.objects.order_by("pk")]


def suppress_database_error(statement):
    def run():
        with suppress(DatabaseError):
            statement()

    return run


def execute_failing_sql():
    with connection.cursor() as cursor:
        cursor.execute("SELECT * FROM no_such_table")


def execute_raw_rollback():
    with connection.cursor() as cursor:
        cursor.execute("ROLLBACK")
        cursor.execute("BEGIN")


class NoProblems(Exception):
    def __len__(self):
        return 0


class Unspeakable(Exception):
    def __str__(self):
        return self.missing


WAYS_TO_FAIL = {
    "raises": lambda: 1 / 0,
    "raises what counts as false": lambda: mock.Mock(side_effect=NoProblems)(),
    "raises what has no text": lambda: mock.Mock(side_effect=Unspeakable)(),
    "exits": sys.exit,
    "breaks a constraint": lambda: [Entry.objects.create(key="twice") for _ in range(2)],
    "catches that": suppress_database_error(lambda: [Entry.objects.create(key="twice") for _ in range(2)]),
    "asks for a rollback": lambda: transaction.set_rollback(True),
    "loses the transaction": execute_raw_rollback,
    "leaves a block open": lambda: transaction.atomic().__enter__(),
    "closes the connection": lambda: connection.close(),
}


@committing
@pytest.mark.parametrize("way", WAYS_TO_FAIL)
@pytest.mark.usefixtures("with_and_without_batch")
def test_a_message_that_fails_becomes_a_job_and_the_others_go_on(payments, way):
    payments.then[2] = WAYS_TO_FAIL[way]
    payments.apply(make_delivery(1), make_delivery(2), make_delivery(3), make_delivery(2))
    assert (recorded_payments(), message_ids_in_jobs(), len(payments.acked)) == ([1, 3], ["m2"], 4)

    payments.then.clear()
    run_jobs()
    assert recorded_payments() == [1, 3, 2]


@committing
@pytest.mark.only_on("postgres")
@pytest.mark.usefixtures("with_and_without_batch")
def test_handler_that_swallows_a_raw_sql_error_counts_as_failed(payments):
    payments.then[2] = suppress_database_error(execute_failing_sql)
    payments.apply(make_delivery(1), make_delivery(2))

    assert (recorded_payments(), message_ids_in_jobs()) == ([1], ["m2"])


@committing
def test_a_failed_batch_is_tried_message_by_message(payments):
    payments.declare(batch=100)
    payments.fail(50)
    with mock.patch.object(connection, "commit", wraps=connection.commit) as commit:
        payments.apply(*map(make_delivery, range(100)))

    assert (len(payments.calls), commit.call_count, len(recorded_payments())) == (151, 100, 99)


@committing
@pytest.mark.usefixtures("with_and_without_batch")
def test_failing_on_commit_callback_does_not_affect_other_messages(payments, caplog):
    called = []
    payments.then[1] = lambda: transaction.on_commit(lambda: 1 / 0)
    payments.then[2] = lambda: transaction.on_commit(lambda: called.append(2))
    payments.apply(make_delivery(1), make_delivery(2))

    assert (recorded_payments(), called, len(payments.acked), message_ids_in_jobs()) == ([1, 2], [2], 2, [])
    assert "action=after_commit_failed" in caplog.text


@committing
@pytest.mark.parametrize("languages", [["de"], ["de", None, "fr"]], ids=["alone", "in a batch"])
@pytest.mark.usefixtures("with_and_without_batch")
def test_on_commit_callbacks_keep_their_messages_language_and_context_variables(payments, languages):
    customer, mails = ContextVar("customer", default=None), []

    def send_mail_after_commit(language):
        if language:
            translation.activate(language)
            customer.set(f"customer in {language}")
        transaction.on_commit(lambda: mails.append((translation.get_language(), customer.get())))

    payments.then = {number: partial(send_mail_after_commit, each) for number, each in enumerate(languages)}
    payments.apply(*map(make_delivery, payments.then))

    assert mails == [(each, f"customer in {each}") if each else ("en-us", None) for each in languages]


@committing
def test_a_message_finds_the_callback_that_an_earlier_message_has_registered(payments):
    payments.declare(batch=100)
    collected, flushed = [], []

    def flush():
        flushed.append(collected.copy())

    def collect(number):
        if not any(callback is flush for _, callback, _ in connection.run_on_commit):
            collected.clear()
            transaction.on_commit(flush)
        collected.append(number)

    payments.then = {number: partial(collect, number) for number in range(3)}
    payments.apply(*map(make_delivery, range(3)))

    assert flushed == [[0, 1, 2]]


@committing
@pytest.mark.usefixtures("with_and_without_batch")
def test_callbacks_keep_their_language_beside_a_message_that_fails(payments):
    languages = []

    def send_mail_after_commit(language):
        translation.activate(language)
        transaction.on_commit(lambda: languages.append(translation.get_language()))
        if language == "fr":
            raise ValueError("no such account")

    payments.then = {n: partial(send_mail_after_commit, each) for n, each in enumerate(["de", "fr", "es"])}
    payments.apply(*map(make_delivery, range(3)))

    assert languages == ["de", "es"]


@committing
def test_message_and_language_changes_do_not_leak_between_handler_calls(payments):
    payments.declare(batch=100)
    seen = []

    def book(message):
        seen.append((message.body.pop("number"), message.headers.pop("a"), translation.get_language()))
        translation.activate("de")
        assert len(seen) != 2

    payments.handle(book)
    payments.apply(*(Delivery(Message(id=n, raw=b'{"number": 1}', headers={"a": 2})) for n in "ab"))

    assert seen == [(1, 2, "en-us")] * 4


@committing
@pytest.mark.usefixtures("with_and_without_batch")
def test_redelivered_messages_are_applied_once_and_in_order(payments):
    payments.apply(
        *(make_delivery(n, redelivered=True) for n in (1, 2, 1, 3)), make_delivery(4), make_delivery(5)
    )

    assert (recorded_payments(), message_ids_in_jobs(), len(payments.acked)) == ([1, 2, 3, 4, 5], [], 6)


@committing
def test_already_tried_redelivery_becomes_a_job_without_a_handler_call(payments):
    inbox.record_first_try(received_message_id("payments", "m1"), using="default")
    payments.apply(make_delivery(1, redelivered=True), make_delivery(2, redelivered=True))

    assert (payments.calls, message_ids_in_jobs()) == ([2], ["m1"])


@committing
@pytest.mark.usefixtures("with_and_without_batch")
def test_duplicate_of_a_cancelled_message_is_skipped(payments):
    payments.fail(1)
    payments.apply(make_delivery(1)), payments.apply(make_delivery(1))
    operations.cancel([Job.objects.get().pk])
    payments.then.clear()

    payments.apply(make_delivery(1))

    assert (recorded_payments(), message_ids_in_jobs(), len(payments.acked)) == ([], ["m1"], 3)


@committing
@pytest.mark.usefixtures("with_and_without_batch")
def test_a_message_whose_dead_letter_was_pruned_can_be_sent_again(payments, clock):
    payments.declare(max_attempts=1), payments.fail(1)
    for _ in range(2):
        payments.apply(make_delivery(1))
        assert run_jobs(raise_errors=False)[0].result.state is JobState.DEAD_LETTERED
        clock.advance(seconds=9)
        assert retention.prune(keep_done=1, keep_dead=1, using="default") == 1


@committing
@pytest.mark.usefixtures("with_and_without_batch")
def test_message_without_an_id_fails_until_a_message_id_function_is_set(payments):
    payments.apply(make_delivery(1, id=""), make_delivery(1, id=" "), make_delivery(2))
    assert {each.result.cause.partition(",")[0] for each in run_jobs()} == {"MissingMessageId: no message id"}

    payments.declare(message_id=lambda message: message.body["number"])
    operations.requeue(Job.objects.values_list("pk", flat=True))
    assert [each.result.output for each in run_jobs()] == ["applied", "a copy"]
    payments.apply(make_delivery(1, id="another"), Delivery(Message(id="x", raw=b"\xff not JSON")))

    assert (recorded_payments(), message_ids_in_jobs()[2:], len(payments.acked)) == ([2, 1], ["x"], 5)


@committing
@pytest.mark.usefixtures("with_and_without_batch")
def test_batch_is_retried_with_backoff_during_a_database_outage(payments):
    def away(execute, *statement):
        if len(payments.pauses) < 8:
            raise OperationalError("it is down")
        return execute(*statement)

    with connection.execute_wrapper(away):
        payments.apply(make_delivery(1, redelivered=True), make_delivery(2))

    assert (recorded_payments(), message_ids_in_jobs(), payments.pauses[-3:]) == ([1, 2], [], [5.0] * 3)


@committing
@pytest.mark.parametrize(("id", "applied"), [("m1", [1, 2]), ("", [2])], ids=["effect", "job"])
@pytest.mark.usefixtures("with_and_without_batch")
def test_lost_commit_reply_does_not_apply_messages_twice(payments, id, applied):
    def commit(real=connection.commit):
        real()
        if not payments.pauses:
            raise OperationalError("the connection was lost")

    with mock.patch.object(connection, "commit", commit):
        payments.apply(make_delivery(1, id=id), make_delivery(2))

    assert (payments.calls, recorded_payments(), len(payments.acked)) == (applied, applied, 2)
    assert Job.objects.count() == 2 - len(applied)


@committing
@pytest.mark.usefixtures("with_and_without_batch")
def test_a_message_that_cannot_be_stored_stays_unacked(payments, monkeypatch):
    payments.fail(1)
    monkeypatch.setattr(inbox, "commit_message_job", mock.Mock(side_effect=DataError("too large")))
    payments.apply(make_delivery(1), make_delivery(2))

    assert (payments.acked, payments.left) == ([make_delivery(2)], ["m1 (DataError: too large)"])


@pytest.mark.django_db(transaction=True, databases="__all__")
def test_message_rows_and_retry_jobs_use_the_handlers_database(payments, settings):
    settings.BACKWAVE = {"DATABASE": "other"}
    payments.declare(using="default"), payments.fail(2)
    payments.then[3] = lambda: Entry.objects.using("other").create(key="stray")
    payments.apply(make_delivery(1), make_delivery(2), make_delivery(3))
    payments.then.clear()
    run_jobs(database="default")

    assert (recorded_payments(), Received.objects.using("default").count()) == ([1, 2, 3], 3)
    assert not any(model.objects.using("other").exists() for model in (Job, Received, Entry))


@committing
@pytest.mark.parametrize(("batch", "flag", "commits"), [(1, 400, 6), (3, 400, 2), (3, 2, 3), (1, 100, 6)])
def test_the_consumers_flag_only_lowers_a_handlers_batch(payments, batch, flag, commits):
    payments.declare(batch=batch)
    with mock.patch.object(connection, "commit", wraps=connection.commit) as commit:
        payments.applier(flag).apply(list(map(make_delivery, range(6))), ack=bool, leave=bool)

    assert commit.call_count == commits


@committing
def test_a_callback_runs_before_the_next_message_with_its_own_thread_local_value(payments):
    current, mails = threading.local(), []

    def send_mail_after_commit(message):
        current.user = message.id
        transaction.on_commit(lambda: mails.append(current.user))

    payments.handle(send_mail_after_commit)
    payments.apply(*map(make_delivery, range(3)))

    assert mails == ["m0", "m1", "m2"]


@pytest.mark.django_db
def test_record_received_returns_new_ids_without_insert_returning(monkeypatch):
    never = property(lambda _: False)  # unlike a plain value, it also hides one that is cached
    monkeypatch.setattr(type(connection.features), "can_return_rows_from_bulk_insert", never)
    a, b, c = (received_message_id("source", name) for name in "abc")

    assert [inbox.record_received(dict.fromkeys(ids), using="default") for ids in ([a, b], [b, c])] == [
        {a, b},
        {c},
    ]


@pytest.mark.django_db
def test_old_received_rows_are_pruned_in_batches(clock, monkeypatch, settings):
    monkeypatch.setattr(inbox, "PRUNE_BATCH_SIZE", 2)
    for name in "abcdef":
        inbox.record_received({received_message_id("source", name): None}, using="default")
        clock.advance(timedelta(days=1))

    assert [inbox.prune(keep=keep, using="default") for keep in (None, 1)] == [0, 2]
    settings.BACKWAVE = {"KEEP_RECEIVED": timedelta(days=1)}
    call_command("backwave_prune", verbosity=0)
    assert Received.objects.count() == 1


@pytest.mark.django_db
def test_receive_applies_a_message_in_a_test(payments):
    called = []
    payments.then[1] = lambda: transaction.on_commit(lambda: called.append(1))
    payments.fail(2)

    assert [receive(each, {"number": 1}, id="a") for each in (payments.handler, "payments")] == [True, False]
    with pytest.raises(ValueError, match="no such account"):
        receive(payments.handler, b'\xef\xbb\xbf{"number": 2}')
    with pytest.raises(ValueError, match=r"There are: 'payments'\."):
        receive("refunds", {})
    assert (recorded_payments(), called) == ([1], [1])


@pytest.mark.django_db
def test_first_time_tells_ids_apart_byte_for_byte():
    with pytest.raises(NotAtomic, match="needs a transaction on 'default'"):
        first_time("stripe", 1)
    with transaction.atomic():
        pairs = [
            ("a", "x"),
            ("a", "X"),
            ("A", "x"),
            ("a", 1),
            ("a", "1"),
            ("a", UUID(int=1)),
            ("a", "\ud800"),
        ]
        assert [first_time(*pair) for pair in pairs] == [True, True, True, True, False, True, True]
        for pair in [("a", None), ("a", " "), ("a", True), ("", "x"), ("a", b"x")]:
            with pytest.raises(InvalidJob, match="must"):
                first_time(*pair)


async def asynchronous(message):
    pass


@pytest.mark.parametrize(
    ("define", "words"),
    [
        (lambda: on_message(print), r'Write @on_message\("payments"\)'),
        (lambda: on_message("refunds "), "outer spaces"),
        (lambda: on_message("refunds", using="nowhere"), "alias of DATABASES"),
        (lambda: on_message("refunds", max_attempts=0), "whole number"),
        (lambda: on_message("refunds", timeout="5"), "timeout of"),
        (lambda: on_message("refunds", batch=0), "batch of .* from 1 to 400, got 0"),
        (lambda: on_message("refunds", batch=401), "got 401"),
        (lambda: on_message("refunds", batch=True), "got True"),
        (lambda: on_message("refunds", batch="100"), "got '100'"),
        (lambda: on_message("refunds", backoff=5), "must be a Backoff"),
        (lambda: on_message("refunds", message_id="id"), "plain function"),
        (lambda: on_message("refunds")(asynchronous), "let it enqueue a job"),
        (lambda: on_message("refunds")(lambda: None), "takes the message"),
        (lambda: on_message("payments")(lambda message: None), "has two handlers"),
    ],
)
def test_a_wrong_handler_is_refused_at_import(payments, define, words):
    with pytest.raises((InvalidJob, DuplicateJobName), match=words):
        define()


amqp_values = st.recursive(
    st.none() | st.integers() | st.floats() | st.text() | st.binary() | st.decimals() | st.datetimes(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text() | st.binary(), inner, max_size=3),
    max_leaves=6,
)


@settings(derandomize=True, max_examples=100)
@given(raw=st.binary() | st.text().map(str.encode), header=amqp_values, sent=st.integers(0, 2**64 - 1))
def test_message_round_trips_through_its_stored_form(raw, header, sent):
    message = Message(
        id="a",
        raw=raw,
        headers=to_json_value({"h": header}),
        app_id="b",
        timestamp=parse_amqp_timestamp(sent),
    )
    stored = decode_json(encode_json(to_plain_json([message.stored(), message.header_properties()])))

    assert Message.from_stored(*stored) == message


def test_to_json_value_converts_non_json_types_to_text():
    given = [b"caf\xe9", Decimal("1.5"), datetime(2026, 1, 2, tzinfo=UTC), True]

    assert to_json_value(given) == [r"caf\xe9", "1.5", "2026-01-02T00:00:00+00:00", True]
