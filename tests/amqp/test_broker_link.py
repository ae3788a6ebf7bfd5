"""The link in this process, against the real broker."""

import gzip
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from io import StringIO

import pytest
from django.core.management import call_command

from django_backwave.amqp import current_link
from django_backwave.amqp.add_on import link_from_settings
from django_backwave.amqp.broker_settings import configured_broker
from django_backwave.amqp.rabbit import sender
from django_backwave.amqp.rabbit.intake import QueueReader
from django_backwave.amqp.rabbit.queue_inspection import inspect_queues
from django_backwave.core.bridge import Outbound
from django_backwave.exceptions import BrokerUnavailable
from tests.amqp.support import WITH_BROKER
from tests.monitoring.why.support import register_live_worker
from tests.support.processes import WAIT_TIMEOUT, wait_until
from tests.support.tcp_proxy import Proxy

pytestmark = [*WITH_BROKER, pytest.mark.only_on("postgres")]


@pytest.fixture
def open_broker_link(rabbit, settings, monkeypatch):
    """Open a link, with changes to the setting."""
    monkeypatch.setattr(sender, "CONFIRM_SILENCE_SECONDS", WAIT_TIMEOUT)
    rabbit.declare("good")

    @contextmanager
    def open(**changes):
        settings.BACKWAVE = {"RABBITMQ": rabbit.setting | changes}
        with current_link.use_link(link := link_from_settings(bool)):
            link.open(wait=WAIT_TIMEOUT)
            yield link
        assert not link.sender.thread.is_alive()

    return open


def message_to(routing_key="good", exchange="", id="id", **fields):
    return Outbound(id, exchange, routing_key, "{}", **fields)


def send_messages(link, *messages):
    return link.send(messages, within=WAIT_TIMEOUT, waits=bool)


def send_and_get_error_types(link, *messages):
    return [error and type(error).__name__ for error in send_messages(link, *messages)]


def test_a_message_is_persistent_and_has_its_properties(open_broker_link, rabbit):
    headers = {"n": 2**40, "more": [1.5, None, {"é": True}]}
    with open_broker_link() as link:
        assert send_messages(link, message_to(type="paid", headers=headers)) == [None]

    [(got, body)] = rabbit.taken("good")
    assert (got.message_id, got.delivery_mode, got.type, got.headers, body) == (
        "id",
        2,
        "paid",
        headers,
        b"{}",
    )


def test_only_undeliverable_messages_get_errors_in_batches_and_threads(open_broker_link, rabbit):
    rabbit.declare("full", **{"x-max-length": 0, "x-overflow": "reject-publish"})
    wrong = {
        1: ({"routing_key": "unbound"}, "MessageReturned"),
        2: ({"exchange": "missing"}, "MessageRefused"),
        3: ({"routing_key": "k" * 300}, "MessageRefused"),
        4: ({"routing_key": "full"}, "BrokerUnavailable"),
    }
    cases = [wrong.get(number % 10, ({}, None)) for number in range(300)]
    messages = [message_to(id=str(number), **fields) for number, (fields, _) in enumerate(cases)]
    with open_broker_link() as link, ThreadPoolExecutor(20) as threads:
        assert send_and_get_error_types(link, *messages) == [kind for _, kind in cases]
        assert [
            kind for [kind] in threads.map(lambda each: send_and_get_error_types(link, each), messages)
        ] == [kind for _, kind in cases]
        assert send_and_get_error_types(link, *[message_to("unbound")] * 20) == ["MessageReturned"] * 20, (
            "copies of one id"
        )
        assert "404 NOT_FOUND - no exchange 'missing'" in str(
            send_messages(link, message_to(exchange="missing"))[0]
        )

    assert len(rabbit.taken("good")) == 2 * 180


def test_request_properties_survive_publishing_and_consuming(open_broker_link, rabbit, caplog):
    options = {"correlation_id": "7", "reply_to": "answers", "content_encoding": "gzip"}
    with open_broker_link() as link:
        assert (
            send_messages(
                link,
                message_to(priority=3, expiration=600_000, **options),
                message_to("unbound", mandatory=False),
            )
            == [None] * 2
        )
        assert "mandatory=False" in str(send_messages(link, message_to("unbound"))[0])
    [(got, body)] = rabbit.taken("good")
    assert (got.priority, got.expiration, gzip.decompress(body)) == (3, "600000", b"{}")

    rabbit.put(
        "good",
        [
            (body, options | {"app_id": "bank", "timestamp": 60}),
            (body, options | {"correlation_id": b"\x80"}),
        ],
    )
    intake = QueueReader(configured_broker(), ["good"], prefetch=2, declare=False)
    intake.start()
    try:
        source, [delivery] = intake.take({"good": 1}, wait=WAIT_TIMEOUT)
        source.ack([delivery])
        wait_until(lambda: "action=binary_correlation_id queue=good" in caplog.text)
    finally:
        intake.stop()
    message = delivery.message
    assert {name: getattr(message, name) for name in options} == options
    assert (message.body, message.app_id, message.timestamp.timestamp()) == ({}, "bank", 60)


@pytest.mark.parametrize(
    "guilty",
    [
        pytest.param({"headers": {"CC": "no list"}}, id="ends the channel"),
        pytest.param({"headers": {"large": "x" * 200_000}}, id="ends the connection"),
        pytest.param(
            {"routing_key": "stream", "headers": {"x-stream-filter-value": 7}}, id="crashes RabbitMQ 4.2"
        ),
    ],
)
def test_message_that_closes_the_channel_fails_alone_and_reconnects_only_once(
    open_broker_link, rabbit, guilty
):
    rabbit.declare("stream", **{"x-queue-type": "stream"})
    messages = [message_to(id=str(number), **(guilty if number == 5 else {})) for number in range(10)]
    with open_broker_link() as link:
        first = send_and_get_error_types(link, *messages)
        if "routing_key" in guilty and not any(first):
            return  # other versions take it
        assert first == [None] * 5 + ["MessageRefused"] + [None] * 4
        assert {got.message_id for got, _ in rabbit.taken("good")} == set("012346789")

        wait_until(lambda: link.unavailable_since is None)
        connection = link.sender._pika
        assert send_and_get_error_types(link, *messages) == first
        assert (len(rabbit.taken("good")), link.sender._pika) == (9, connection)


def test_idle_channels_are_closed_at_the_limit(open_broker_link, monkeypatch):
    monkeypatch.setattr(sender, "CLOSE_IDLE_CHANNELS_AT", 2)
    with open_broker_link() as link:
        for exchange in ("amq.direct", "amq.topic", "amq.fanout", "amq.match") * 2:
            assert send_and_get_error_types(link, message_to(exchange=exchange)) == ["MessageReturned"]
        assert len(link.sender._channels) == 2


@pytest.mark.parametrize("trouble", ["cut", "swallowed confirm", "error in the thread"])
def test_lost_connection_fails_pending_sends_and_reconnects(open_broker_link, rabbit, monkeypatch, trouble):
    with (
        Proxy(rabbit.port) as proxy,
        open_broker_link(PORT=proxy.port) as link,
        ThreadPoolExecutor(1) as thread,
    ):
        proxy.swallow(b"fateful", after=b"", forward=True)
        waiting = thread.submit(send_and_get_error_types, link, message_to(id="fateful"))
        assert proxy.swallowed.wait(WAIT_TIMEOUT)
        with monkeypatch.context() as patch:
            {
                "cut": proxy.cut,
                "swallowed confirm": lambda: patch.setattr(sender, "CONFIRM_SILENCE_SECONDS", 0.1),
                "error in the thread": lambda: link.sender.call(lambda: 1 / 0),
            }[trouble]()
            assert waiting.result(WAIT_TIMEOUT / 2) == ["BrokerUnavailable"]
            wait_until(lambda: link.unavailable_since)
        assert send_and_get_error_types(link, message_to()) == ["BrokerUnavailable"]

        proxy.restore()
        wait_until(lambda: link.unavailable_since is None)
        assert send_messages(link, message_to()) == [None]


def test_exchange_that_stopped_confirming_allows_one_send_until_it_confirms(
    open_broker_link, rabbit, monkeypatch
):
    with (
        Proxy(rabbit.port) as proxy,
        open_broker_link(PORT=proxy.port) as link,
        ThreadPoolExecutor(1) as thread,
    ):
        first = link.sender._pika
        with monkeypatch.context() as patch:
            patch.setattr(sender, "CONFIRM_SILENCE_SECONDS", 0.1), proxy.freeze()
            assert send_and_get_error_types(link, message_to()) == ["BrokerUnavailable"]
        wait_until(lambda: link.sender._pika is not first and link.unavailable_since is None)
        proxy.swallow(b"probe", after=b"", forward=True)
        probe = thread.submit(send_messages, link, message_to(id="probe"))
        assert proxy.swallowed.wait(WAIT_TIMEOUT)

        assert "confirms nothing" in str(send_messages(link, message_to())[0])
        proxy.restore()
        assert (probe.result(), send_messages(link, message_to(), message_to())) == ([None], [None, None])


def test_broker_alarm_makes_the_link_unavailable_until_it_clears(open_broker_link, rabbit):
    with open_broker_link() as link:
        with rabbit.alarm():
            error = wait_until(lambda: send_messages(link, message_to())[0])
            assert (type(error), "alarm" in str(error), bool(link.unavailable_since)) == (
                BrokerUnavailable,
                1,
                1,
            )
        wait_until(lambda: link.unavailable_since is None)
        assert send_messages(link, message_to()) == [None]


def test_tls_checks_the_certificate_and_the_host_name(open_broker_link, rabbit):
    trusting = ssl.create_default_context(cafile=rabbit.folder / "cert.pem")
    trusting.verify_flags = ssl.VERIFY_DEFAULT
    for host, tls, words in [
        ("localhost", trusting, "None"),
        ("localhost", True, "CERTIFICATE_VERIFY_FAILED"),
        ("127.0.0.1", trusting, "mismatch"),
    ]:
        with open_broker_link(HOST=host, PORT=rabbit.tls_port, TLS=tls) as link:
            assert words in str(send_messages(link, message_to())[0])


def run_doctor_command():
    output = StringIO()
    with pytest.raises(SystemExit):
        call_command("backwave_doctor", verbosity=2, stdout=output)
    return output.getvalue()


def test_doctor_reports_broker_queues_workers_and_a_refused_login(rabbit, payments, settings):
    settings.BACKWAVE = {"RABBITMQ": rabbit.setting}
    assert "warning: broker-queues: payments: missing." in run_doctor_command()
    assert "no live worker serves --database default --queue inbox,messages." in run_doctor_command()

    inspect_queues(configured_broker(), ["payments"], declare=True), register_live_worker(now=None)
    assert "payments: 0 messages, 0 consumers." in run_doctor_command()
    assert "ok: bridge-workers" in run_doctor_command()

    settings.BACKWAVE = {"RABBITMQ": rabbit.setting | {"PASSWORD": "s3cret"}}
    told = run_doctor_command()
    assert ("ACCESS_REFUSED" in told, "s3cret" in told) == (True, False)
