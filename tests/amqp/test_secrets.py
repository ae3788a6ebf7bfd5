"""A secret that a message's handler has used reaches no log, mail, span, error tracker or table."""

import json
import signal

import pytest

from tests.amqp.support import WITH_BROKER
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

    def consume(*places):
        with running_command(
            "backwave_consume",
            "--declare",
            DJANGO_SETTINGS_MODULE="tests.amqp.reporting_settings",
            BACKWAVE_TEST_KEYS=OLD_KEY,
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
