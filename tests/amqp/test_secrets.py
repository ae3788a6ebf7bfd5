"""A secret that a message's handler has used reaches no log, mail, span, error tracker or table."""

import json
import signal
from functools import partial

import pytest
from django.db import transaction

from django_backwave import Secret
from django_backwave.base.masking import MAX_RECENT_SECRETS
from django_backwave.features.logs.capture import capture_in_test
from tests.amqp.support import WITH_BROKER, make_delivery
from tests.integration.personal_data.support import (
    MARKER,
    OLD_KEY,
    columns_with_marker,
    places_reported_in,
    reports,
)
from tests.support.processes import running_command

pytestmark = [*WITH_BROKER, pytest.mark.only_on("postgres")]

QUEUE = "secrets"


@pytest.fixture
def consume(rabbit):
    """Let a consumer apply one message for each place, and return its process once it has ended."""

    def consume(*places, **environment):
        with running_command(
            "backwave_consume",
            "--declare",
            DJANGO_SETTINGS_MODULE="tests.amqp.reporting_settings",
            BACKWAVE_TEST_KEYS=OLD_KEY,
            **environment,
        ) as process:
            process.wait_for("action=consuming")
            bodies = [json.dumps({"place": place}) for place in [*places, "last"]]
            rabbit.put(QUEUE, [(body, {"message_id": f"m{at}"}) for at, body in enumerate(bodies)])
            process.wait_for("has handled last")
            process.send(signal.SIGTERM)
            process.wait()
        return process

    yield consume
    rabbit.clear(QUEUE)


def test_each_error_of_a_message_is_reported_and_none_shows_the_secret(consume):
    process = consume("handler", "giving-up", "hook", "callback", "log")

    logged = {"handler", "giving-up", QUEUE, "callback", "log"}  # the hook's error names the job
    assert [line[:300] for line in process.lines_with(MARKER)] == []
    assert columns_with_marker() == set()
    assert places_reported_in(process, "log") == logged
    assert places_reported_in(process, "mail") == logged
    assert places_reported_in(process, "span") >= {"handler", QUEUE}
    assert QUEUE in reports(process, "sentry")


def test_later_message_without_a_secret_is_reported_with_its_class(consume):
    process = consume("log", "nothing", "no-secret")  # a batch has two messages at most

    [report] = [line for line in reports(process, "log").splitlines() if "after_commit_failed" in line]
    assert "KeyError: 'nothing to hide'" in report
    assert "FailedWithSecret" not in report


def test_consumer_survives_a_log_handler_that_raises_and_prints_no_secret(consume):
    process = consume("handler", "callback", BACKWAVE_TEST_BREAK_MAILS="1")

    assert process.code == 0
    assert process.lines_with("RuntimeError: the mail service has refused")
    assert not process.lines_with(MARKER)


def test_callback_is_masked_after_the_batch_has_seen_many_more_secrets(payments, caplog):
    def reveal_many(message):
        tokens = [Secret(f"{MARKER}-{message.id}-{number}") for number in range(MAX_RECENT_SECRETS)]
        transaction.on_commit(partial(int, tokens[0].reveal()))

    payments.declare(batch=2)
    payments.handle(reveal_many)
    with capture_in_test():
        payments.apply(make_delivery(1), make_delivery(2))

    assert caplog.text.count("FailedWithSecret: builtins.ValueError") == 2
    assert MARKER not in caplog.text
