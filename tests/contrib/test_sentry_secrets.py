"""Nothing that Sentry's real SDK collects by itself has a secret that the attempt has seen."""

import http.client
import json
import logging
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import sentry_sdk
from django.db import transaction
from sentry_sdk.consts import DEFAULT_OPTIONS
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.integrations.stdlib import StdlibIntegration
from sentry_sdk.integrations.threading import ThreadingIntegration

from django_backwave import Secret, StepFailed, job
from django_backwave.features.logs.capture import capture_in_test
from django_backwave.testing import run_jobs
from tests.amqp.support import make_delivery, payments  # noqa: F401
from tests.integration.personal_data.support import MARKER, OLD_KEY

pytestmark = [pytest.mark.django_db, pytest.mark.only_on("sqlite")]

logger = logging.getLogger("shop")

#: Options for each way in which the installed SDK can send spans and logs.
OPTIONS = [{"enable_logs": True} if "enable_logs" in DEFAULT_OPTIONS else {}]
if sentry_sdk.VERSION.startswith("2.") and "trace_lifecycle" in DEFAULT_OPTIONS:
    OPTIONS.append({"trace_lifecycle": "stream"})


class Envelopes(sentry_sdk.Transport):
    """Keeps all that the SDK sends in memory."""

    def __init__(self):
        super().__init__()
        self._items = []

    def capture_envelope(self, envelope):
        self._items += envelope.items

    def text(self, *kinds):
        sentry_sdk.get_client().close()  # sends the spans and logs that wait for a batch
        return "\n".join(item.get_bytes().decode() for item in self._items if not kinds or item.type in kinds)

    def events(self):
        return [json.loads(line) for line in self.text("event").splitlines()]


@pytest.fixture(params=OPTIONS, ids=lambda options: "-".join(options))
def start_sentry(request, monkeypatch, settings):
    settings.BACKWAVE = {"AROUND": ["django_backwave.contrib.sentry.around"], "ENCRYPTION_KEYS": [OLD_KEY]}

    def start(**options):
        client = sentry_sdk.Client(
            transport=(sent := Envelopes()),
            traces_sample_rate=1.0,
            attach_stacktrace=True,
            default_integrations=False,
            integrations=[
                LoggingIntegration(event_level=logging.ERROR),
                StdlibIntegration(),
                ThreadingIntegration(),
            ],
            **request.param | options,
        )
        monkeypatch.setattr(sentry_sdk.Scope.get_global_scope(), "client", client)
        return sent

    with sentry_sdk.isolation_scope():
        yield start
    sentry_sdk.get_client().close()


class Webhook(BaseHTTPRequestHandler):
    port = 0

    def do_POST(self):
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture(autouse=True, scope="module")
def _serve_webhook():
    with HTTPServer(("127.0.0.1", 0), Webhook) as server:
        Webhook.port = server.server_port
        threading.Thread(target=server.serve_forever).start()
        yield
        server.shutdown()


def call_webhook(text):
    connection = http.client.HTTPConnection("127.0.0.1", Webhook.port)
    connection.request("POST", f"/hooks/{text}")
    connection.getresponse().close()
    connection.close()


def run_program(text):
    subprocess.run([sys.executable, "-ISc", "", text], check=True)


def log_error(text):
    logger.error("refused")


def log_error_with_stack(text):
    logger.error("refused", stack_info=True)


class Account:
    def __init__(self, text):
        self.text = text

    def __repr__(self):
        return f"Account({self.text})"

    def __str__(self):
        return "an account"


def log_object(text):
    logger.error("%s was refused", Account(text))


def capture_message(text):
    sentry_sdk.capture_message(f"{text} was refused")


def capture_exception(text):
    try:
        int(text)
    except ValueError:
        sentry_sdk.capture_exception()


def call_webhook_in_a_thread(text):
    with ThreadPoolExecutor() as pool:
        pool.submit(call_webhook, text).result()
        pool.submit(capture_exception, text).result()


USES = {
    use.__name__: use
    for use in (
        call_webhook,
        run_program,
        log_error,
        log_error_with_stack,
        log_object,
        capture_message,
        capture_exception,
        call_webhook_in_a_thread,
    )
}


def use_and_fail(use, text):
    logger.warning("about to use it")
    USES[use](text)
    raise KeyError


@job(max_attempts=1)
def with_argument(use, token: Secret):
    use_and_fail(use, token.reveal())


@job(max_attempts=1)
async def in_a_coroutine(use, token: Secret):
    use_and_fail(use, token.reveal())


@job(max_attempts=1)
def with_own_secret(use, _):
    use_and_fail(use, Secret(MARKER).reveal())


@job(takes_context=True, steps=["use"], give_up_on=(KeyError,))
def in_a_caught_step(context, use, token: Secret):
    with suppress(StepFailed):
        context.step("use", use_and_fail, use, token.reveal())


@job(max_attempts=1)
def without_secret(use, text):
    use_and_fail(use, text)


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize(
    "task", [with_argument, in_a_coroutine, with_own_secret, in_a_caught_step], ids=lambda task: task.name
)
def test_a_job_is_reported_without_its_secret(task, use, start_sentry):
    sent = start_sentry()
    task.enqueue(use, Secret(MARKER))

    run_jobs(raise_errors=False)

    assert MARKER not in sent.text()
    assert f"run {task.job_name}" in sent.text("span", "transaction")
    assert "about to use it" in str(sent.events()[-1]["breadcrumbs"])


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("after_commit", [False, True], ids=["handler", "callback"])
def test_a_consumers_secret_is_in_no_report_of_this_or_a_later_message(
    use,
    after_commit,
    start_sentry,
    payments,  # noqa: F811
):
    def handle():
        work = partial(use_and_fail, use, Secret(MARKER).reveal())
        transaction.on_commit(work) if after_commit else work()

    sent = start_sentry()
    payments.declare(max_attempts=1)
    payments.then[1], payments.then[2] = handle, partial(logger.error, "a later message")

    with capture_in_test():
        payments.apply(make_delivery(1))
        payments.apply(make_delivery(2))

    assert MARKER not in sent.text()
    assert "FailedWithSecret" in sent.text("event")
    assert "a later message" in sent.text("event")


def test_a_later_job_without_a_secret_keeps_its_variables_breadcrumbs_and_spans(start_sentry):
    sent = start_sentry()
    with_argument.enqueue("run_program", MARKER)
    without_secret.enqueue("run_program", "plain-text")

    run_jobs(raise_errors=False)

    event = sent.events()[-1]
    assert "plain-text" in str(event["breadcrumbs"])
    assert "plain-text" in event["exception"]["values"][0]["stacktrace"]["frames"][-1]["vars"]["text"]
    assert "plain-text" in sent.text("span", "transaction")


def test_the_projects_own_callback_still_runs_once_for_each_breadcrumb(start_sentry):
    messages = []
    start_sentry(before_breadcrumb=lambda crumb, hint: messages.append(crumb.get("message")))
    with_argument.enqueue("run_program", MARKER)
    without_secret.enqueue("log_error", "public")

    run_jobs(raise_errors=False)

    assert messages.count("about to use it") == 2
