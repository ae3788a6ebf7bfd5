"""Which mails go to the sender's thread, when they are merged, and that none is given up in silence."""

import gc
import logging
import math
import threading
import weakref
from contextvars import ContextVar, copy_context
from types import SimpleNamespace

import pytest
from django.core import mail
from django.core.mail.backends import locmem
from django.utils.log import AdminEmailHandler

from django_backwave.features.logs.handler_errors import surviving_log_handler_errors
from django_backwave.worker import clock
from django_backwave.worker.reporting import mail_sender, reporter
from tests.support.processes import WAIT_TIMEOUT, wait_until

logger = logging.getLogger("shop.payments")


class ManagersHandler(AdminEmailHandler):
    def send_mail(self, subject, message, *args, **kwargs):
        mail.mail_managers(subject, message)


@pytest.fixture
def server(settings, monkeypatch):
    """A mail server that takes a mail only while its gate is open, on a clock that only the test moves."""
    server = SimpleNamespace(
        gate=threading.Event(), connections=0, now=0.0, seconds_per_mail=0.0, answer=None
    )
    send_messages = locmem.EmailBackend.send_messages

    def wait_and_send(backend, messages):
        server.connections += 1
        server.gate.wait(WAIT_TIMEOUT)
        server.now += server.seconds_per_mail
        return server.answer() if server.answer else send_messages(backend, messages)

    monkeypatch.setattr(locmem.EmailBackend, "send_messages", wait_and_send)
    monkeypatch.setattr(clock, "monotonic", lambda: server.now)
    monkeypatch.setattr(mail_sender, "LAST_WRITE_SECONDS", WAIT_TIMEOUT)
    for name, address in {"ADMINS": "ops@example.com", "MANAGERS": "boss@example.com"}.items():
        setattr(settings, name, [address])
    settings.MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
    return server


@pytest.fixture
def sender(server):
    """A running sender, with Django's mail handler on the root logger, where it sees the sender's lines."""
    sender, handler = mail_sender.MailSender(), AdminEmailHandler()
    logging.root.addHandler(handler)
    with surviving_log_handler_errors(), sender.taking_mails():
        yield sender
    logging.root.removeHandler(handler)
    server.gate.set()
    assert sender.is_done_within(WAIT_TIMEOUT)


def log_errors(server, count):
    """Log errors, the first of which is then on its way."""
    for number in range(count):
        logger.error("payment %s has failed", number)
        wait_until(lambda: server.connections)


def open_gate_and_finish(server, sender, deadline=math.inf):
    calls = []

    def get_deadline():
        if calls:  # the sender knows its deadline now
            server.gate.set()
        calls.append(None)
        return deadline

    sender.finish(get_deadline)


def unsent_lines(caplog):
    return [each for each in caplog.messages if each.startswith("action=mail_unsent")]


def test_server_that_is_quick_enough_gets_each_mail_alone_and_in_order(server, sender, mailoutbox):
    server.seconds_per_mail = 0.5
    log_errors(server, 40)

    open_gate_and_finish(server, sender)

    assert [each.subject for each in mailoutbox] == [
        f"[Django] ERROR: payment {number} has failed" for number in range(40)
    ]


def test_mails_that_would_miss_the_exit_go_out_as_one(server, sender, mailoutbox, monkeypatch):
    monkeypatch.setattr(logger, "handlers", [AdminEmailHandler()])
    monkeypatch.setattr(logger, "propagate", False)  # pytest can't report a lone surrogate
    server.seconds_per_mail = 10.0
    log_errors(server, 39)
    logger.error("payment \ud800 has failed")

    open_gate_and_finish(server, sender)

    first, merged = mailoutbox
    assert first.subject == "[Django] ERROR: payment 0 has failed"
    assert merged.subject == "[Django] ERROR: payment 1 has failed (and 38 more)"
    assert all(f"payment {number} has failed\n\n" in merged.body for number in [*range(1, 39), r"\ud800"])


def test_merged_mail_is_cut_but_keeps_every_subject(server, sender, mailoutbox, monkeypatch):
    monkeypatch.setattr(mail_sender, "MAX_MERGED_CHARACTERS", 100)
    server.seconds_per_mail = 10.0
    log_errors(server, 10)

    open_gate_and_finish(server, sender)

    assert len(mailoutbox[1].body) < 1_000
    assert all(f"payment {number} has failed" in mailoutbox[1].body for number in range(1, 10))


def test_subclass_does_not_wait_and_its_mails_are_merged_only_for_its_recipients(
    server, sender, mailoutbox, monkeypatch
):
    monkeypatch.setattr(logger, "handlers", [ManagersHandler()])
    server.seconds_per_mail = 5.0
    log_errors(server, 3)
    logging.getLogger("shop.staff").error("for the admins alone")

    open_gate_and_finish(server, sender)

    assert [(each.to, "for the admins alone" in each.body) for each in mailoutbox[1:]] == [
        (["ops@example.com"], True),
        (["boss@example.com"], False),
    ]


def test_full_queue_goes_out_as_one_mail_and_each_further_mail_is_named(
    server, sender, mailoutbox, monkeypatch, caplog
):
    monkeypatch.setattr(mail_sender, "MERGE_AT_CHARACTERS", 30_000)
    log_errors(server, 40)
    named = unsent_lines(caplog)

    server.gate.set()
    assert sender.is_done_within(WAIT_TIMEOUT)

    _, merged = mailoutbox
    assert named
    assert len(merged.body) < 100_000
    for subject in (f"payment {number} has failed" for number in range(1, 40)):
        assert (subject in merged.body) != any(subject in line for line in named)


def test_waiting_mail_keeps_no_variable_of_its_traceback(server, sender, monkeypatch):
    monkeypatch.setattr(logger, "handlers", [AdminEmailHandler()])
    monkeypatch.setattr(logger, "propagate", False)

    def fail_with_large_variable():
        export = threading.Event()
        try:
            raise ValueError("no stock")
        except ValueError:
            logger.exception("the export has failed")
        return weakref.ref(export)

    export = fail_with_large_variable()
    gc.collect()

    assert not sender.is_done_within(0.0)
    assert export() is None


def test_backend_sees_the_plain_context_variables_of_the_log_call(server, sender):
    tenant, seen = ContextVar("tenant", default="public"), []
    server.answer = lambda: seen.append(tenant.get())
    context = copy_context()
    context.run(tenant.set, "acme")
    context.run(logger.error, "payment 0 has failed")
    logger.error("payment 1 has failed")

    open_gate_and_finish(server, sender)

    assert seen == ["acme", "public"]


def test_merged_mail_is_not_sent_as_one_of_its_tenants(server, sender):
    tenant, seen = ContextVar("tenant", default="public"), []
    server.answer, server.seconds_per_mail = lambda: seen.append(tenant.get()), 10.0
    for name in ("acme", "bolt", "cork"):
        context = copy_context()
        context.run(tenant.set, name)
        context.run(log_errors, server, 1)

    open_gate_and_finish(server, sender)

    assert seen == ["acme", "public"]


def refuse_connection():
    raise ConnectionRefusedError("the server is down")


@pytest.mark.parametrize(
    ("answer", "reason"),
    [(lambda: 0, "the mail backend has not accepted it"), (refuse_connection, "the server is down")],
    ids=["silently", "with an error"],
)
def test_refused_mail_is_named_and_that_line_is_not_mailed(server, sender, caplog, answer, reason):
    server.answer = answer
    log_errors(server, 2)

    open_gate_and_finish(server, sender)

    assert server.connections == 2
    for number, line in zip(range(2), unsent_lines(caplog), strict=True):
        assert f'subject="[Django] ERROR: payment {number} has failed"' in line
        assert reason in line


def test_errors_that_the_mail_backend_logs_are_not_mailed_for_ever(server, sender):
    server.answer = lambda: logging.getLogger("mail_library").error("the API is down")
    log_errors(server, 1)

    open_gate_and_finish(server, sender)

    assert server.connections == 1


def test_hung_server_is_logged_once_and_delays_no_exit(server, sender, caplog):
    log_errors(server, 1)
    server.now += reporter.HUNG_AFTER_SECONDS + 1
    log_errors(server, 2)

    sender.finish(lambda: math.inf)

    assert caplog.text.count("action=notify_stuck") == 1
    assert len(unsent_lines(caplog)) == 3


def test_mail_outside_a_log_handler_is_sent_by_its_caller(server, sender):
    server.answer = refuse_connection
    server.gate.set()

    with pytest.raises(ConnectionRefusedError):
        mail.send_mail("Your receipt", "Thank you.", "shop@example.com", ["ana@example.com"])


def test_mail_is_sent_by_its_caller_if_no_thread_can_start(server, sender, mailoutbox, monkeypatch):
    def refuse_thread(_):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse_thread)
    server.gate.set()

    logger.error("payment 0 has failed")

    assert len(mailoutbox) == 1
