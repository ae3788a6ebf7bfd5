"""Nothing that Sentry's real SDK collects by itself has a secret that the attempt has seen."""

import http.client
import json
import logging
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context, copy_context
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from multiprocessing.pool import ThreadPool
from queue import SimpleQueue

import pytest
import sentry_sdk
from django.db import transaction
from sentry_sdk import logger as sentry_logger
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.integrations.stdlib import StdlibIntegration
from sentry_sdk.integrations.threading import ThreadingIntegration

from django_backwave import Secret, StepFailed, job
from django_backwave.base.masking import remembering_secrets
from django_backwave.client import discovery, registry
from django_backwave.contrib import sentry_secrets
from django_backwave.features.logs.capture import capture_in_test
from django_backwave.testing import run_jobs
from tests.amqp.support import make_delivery, payments  # noqa: F401
from tests.integration.personal_data.support import MARKER, OLD_KEY

pytestmark = [pytest.mark.django_db, pytest.mark.only_on("sqlite")]

logger = logging.getLogger("shop")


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


@pytest.fixture
def start_sentry(monkeypatch, settings):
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
            **options,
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


def log_bytes(text):
    logger.error("refused", extra={"body": b"\xff" + text.encode(), "buffer": bytearray(text.encode())})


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


def run_program_under_a_root_span(text):
    with sentry_sdk.traces.start_span("own", parent_span=None), ThreadPoolExecutor() as pool:
        pool.submit(run_program, text).result()


USES = {
    use.__name__: use
    for use in (
        call_webhook,
        run_program,
        log_error,
        log_error_with_stack,
        log_object,
        log_bytes,
        capture_message,
        capture_exception,
        call_webhook_in_a_thread,
        run_program_under_a_root_span,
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
    assert f"run {task.job_name}" in sent.text("span")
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
    assert "plain-text" in sent.text("span")


def test_the_projects_own_callback_still_runs_once_for_each_breadcrumb(start_sentry):
    messages = []
    start_sentry(before_breadcrumb=lambda crumb, hint: messages.append(crumb.get("message")))
    with_argument.enqueue("run_program", MARKER)
    without_secret.enqueue("log_error", "public")

    run_jobs(raise_errors=False)

    assert messages.count("about to use it") == 2


def remove_thread_name(span, hint):
    if span["attributes"].get("sentry.op") == "subprocess":
        del span["attributes"]["thread.name"]
        span["attributes"]["was_scrubbed"] = True
    return span


@pytest.mark.parametrize(
    "callback",
    [remove_thread_name, lambda span, hint: None, lambda span, hint: {}, lambda span, hint: span["missing"]],
    ids=["removes-a-key", "returns-none", "returns-no-span", "raises"],
)
def test_a_span_has_no_secret_whatever_the_projects_callback_does(callback, start_sentry):
    sent = start_sentry(before_send_span=callback)
    with_argument.enqueue("run_program", MARKER)

    run_jobs(raise_errors=False)

    assert MARKER not in sent.text()
    assert ("was_scrubbed" in sent.text("span")) == (callback is remove_thread_name)


def test_the_projects_callback_for_events_finds_the_keys_that_are_removed(start_sentry):
    def before_send(event, hint):
        if "exception" not in event:
            del event["logentry"]["params"]
            event["extra"]["text"] = event["threads"]["values"][0]["stacktrace"]["frames"][-1]["vars"]
        return event

    sent = start_sentry(before_send=before_send)
    with_argument.enqueue("log_object", MARKER)

    run_jobs(raise_errors=False)

    assert MARKER not in sent.text()
    assert "was refused" in sent.events()[0]["logentry"]["message"]


def test_a_secret_that_the_projects_callback_adds_to_a_log_entry_is_masked(start_sentry):
    sent = start_sentry(before_send_log=lambda log, hint: log | {"body": f"changed {MARKER}"})

    run_in_job(with_secret_call, lambda text: sentry_logger.info("hello"))

    assert "changed Secret" in sent.text("log")


#: The function that the next of the two jobs below calls with its text.
calls = []


@job(max_attempts=1)
def with_secret_call(token: Secret):
    calls.pop()(token.reveal())


@job(max_attempts=1)
def with_plain_call(text):
    calls.pop()(text)


#: Only this module's tests know these handlers, because the system checks of others would report them.
SECRET_HANDLERS = {
    each.job_name: registry._registry._tasks.pop(each.job_name)
    for each in (with_argument, in_a_coroutine, in_a_caught_step, with_secret_call)
}


@pytest.fixture(autouse=True)
def _register_secret_handlers(monkeypatch):
    discovery.discover_once()
    monkeypatch.setattr(registry._registry, "_tasks", registry._registry._tasks | SECRET_HANDLERS)


def run_in_job(task, function):
    calls.append(function)
    task.enqueue(MARKER if task is with_secret_call else "plain-text")
    run_jobs()


class SharedPool:
    """A pool whose thread keeps the scope of the first job that uses it."""

    def __init__(self):
        self._pool, self._context = None, None
        self.inherits_context = False

    def call(self, function, *args):
        if self._pool is None:
            self._pool = ThreadPool(1)
            self._context = copy_context() if self.inherits_context else None
        if self._context is None:
            return self._pool.apply(function, args)
        return self._pool.apply(self._context.run, (function, *args))

    def close(self):
        self._pool.close()
        self._pool.join()


@pytest.fixture
def pool():
    yield (shared := SharedPool())
    shared.close()


def log_warning(text):
    logger.warning("using %s", text)


@pytest.mark.parametrize("use", [run_program, call_webhook, log_warning, capture_exception])
@pytest.mark.parametrize("inherits_context", [False, True], ids=["scope", "scope-and-context"])
def test_a_pool_that_an_earlier_job_started_sends_no_secret(use, inherits_context, pool, start_sentry):
    sent = start_sentry()
    pool.inherits_context = inherits_context

    run_in_job(with_plain_call, partial(pool.call, len))
    run_in_job(with_secret_call, partial(pool.call, use))
    run_in_job(with_plain_call, partial(pool.call, capture_exception))

    assert MARKER not in sent.text()
    assert (
        "plain-text"
        in sent.events()[-1]["exception"]["values"][0]["stacktrace"]["frames"][-1]["vars"]["text"]
    )


def test_a_pools_span_that_ends_after_the_attempt_has_no_secret(pool, start_sentry):
    sent, spans = start_sentry(), []

    run_in_job(with_plain_call, partial(pool.call, len))
    run_in_job(with_secret_call, lambda text: spans.append(pool.call(sentry_sdk.traces.start_span, text)))
    pool.call(spans[0].__enter__().__exit__, None, None, None)

    assert MARKER not in sent.text()


@contextmanager
def another_attempt_with_a_secret():
    """Stand in for an attempt in another slot, which has its own context."""
    context, stack = Context(), ExitStack()
    for manager in (remembering_secrets(), sentry_sdk.isolation_scope(), sentry_secrets.hiding_secrets("id")):
        context.run(stack.enter_context, manager)
    try:
        yield context.run(lambda: Secret(MARKER).reveal())
    finally:
        context.run(stack.close)


def test_a_running_jobs_trace_has_no_secret_of_a_job_that_shares_its_pool(pool, start_sentry):
    def handler(text):
        pool.call(len, text)
        with another_attempt_with_a_secret() as secret:
            pool.call(run_program, secret)
        run_program(text)

    sent = start_sentry()

    run_in_job(with_plain_call, handler)

    assert MARKER not in sent.text()
    assert "plain-text" in sent.text("span")


def test_a_thread_that_outlives_the_attempt_sends_no_secret(start_sentry):
    def work():
        text = texts.get()
        run_program(text)
        capture_exception(text)

    sent, texts, thread = start_sentry(), SimpleQueue(), threading.Thread(target=work, daemon=True)

    run_in_job(with_secret_call, lambda text: thread.start())
    texts.put(MARKER)
    thread.join()

    assert MARKER not in sent.text()
    assert "ValueError" in sent.text("event")


def test_a_job_keeps_its_details_while_another_attempt_has_a_secret(start_sentry):
    sent = start_sentry()
    without_secret.enqueue("run_program", "plain-text")

    with another_attempt_with_a_secret():
        run_jobs(raise_errors=False)

    event = sent.events()[-1]
    assert "plain-text" in str(event["breadcrumbs"])
    assert "plain-text" in event["exception"]["values"][0]["stacktrace"]["frames"][-1]["vars"]["text"]
    assert "plain-text" in sent.text("span")
