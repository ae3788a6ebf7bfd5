"""The setting and its checks, and what operators see of messages."""

import json
import ssl
from contextlib import suppress
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.views.debug import SafeExceptionReporterFilter

from django_backwave import why
from django_backwave.amqp import publish
from django_backwave.amqp.broker_settings import configured_broker
from django_backwave.checks import check_handlers, check_rabbitmq
from django_backwave.checks.rabbitmq import check_receiver_databases
from django_backwave.core.bridge import FLUSH, PUBLISH
from django_backwave.exceptions import BrokerUnavailable, MessageReturned
from django_backwave.models import Action, Job, Outgoing
from tests.admin.conftest import admin_url, staff_client
from tests.amqp.support import send_and_get_bodies
from tests.monitoring.support import BEARER, OVERVIEW_URL, TOKEN, clear_caches, scrape_metrics, visible_text
from tests.monitoring.why.support import register_live_worker


def check_ids(messages):
    return [each.id.removeprefix("django_backwave.") for each in messages]


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, ("localhost", 5672, False)),
        ({"HOST": " rabbit\n", "PORT": " 15672 ", "TLS": "False"}, ("rabbit", 15672, False)),
        ({"HOST": "[::1]", "TLS": "1"}, ("::1", 5671, True)),
    ],
)
def test_the_setting_takes_text_from_the_environment(settings, given, expected):
    settings.BACKWAVE = {"RABBITMQ": given}
    broker = configured_broker()

    assert (broker.host, broker.port, broker.tls) == expected
    assert check_rabbitmq() == []


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ("amqp://shop:s3cret@rabbit", "must be a dict"),
        ({"HOST": "amqp://shop:s3cret@rabbit"}, "one host name"),
        ({"HOST": "rabbit:5672"}, "one host name"),
        ({"password": "s3cret"}, "unknown key 'password'"),
        ({"PASSWORD": b"s3cret"}, "must be a string"),
        ({"PORT": 70_000}, "1 to 65535"),
        ({"TLS": "s3cret.pem"}, "SSLContext"),
    ],
)
def test_invalid_rabbitmq_setting_gives_e009_without_revealing_its_value(settings, given, words):
    settings.BACKWAVE = {"RABBITMQ": given}
    [error] = check_rabbitmq()

    assert (check_ids([error]), words in error.msg, "s3cret" in str(error)) == (["E009"], True, False)


def test_error_reports_hide_the_password(settings):
    settings.BACKWAVE = {"RABBITMQ": {"PASSWORD": "s3cret", "TLS": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}}

    assert "s3cret" not in f"{SafeExceptionReporterFilter().get_safe_settings()} {configured_broker()!r}"


def test_checks_report_missing_pika_and_misconfigured_message_handlers(settings, payments, monkeypatch):
    assert any("handler of the broker queue 'payments'" in each.msg for each in check_handlers())

    settings.BACKWAVE = {"RABBITMQ": {}, "DATABASE": "other"}
    monkeypatch.setattr("django_backwave.checks.rabbitmq.find_spec", lambda _: None)
    assert check_ids([*check_rabbitmq(), *check_receiver_databases()]) == ["E010", "W012"]
    assert all(each.is_serious() for each in check_receiver_databases())


@pytest.mark.parametrize(
    ("arguments", "words"),
    [([], r"\['RABBITMQ'\] is not set"), (["--queue", "payments, Refunds"], "'Refunds' has no @on_message")],
)
def test_consume_command_fails_without_the_setting_or_a_handler(payments, monkeypatch, arguments, words):
    monkeypatch.setattr(
        "django_backwave.management.commands.backwave_consume.log_to_console", lambda *_, **__: None
    )
    with pytest.raises(CommandError, match=words):
        call_command("backwave_consume", *arguments)


def run_status_command(*arguments):
    output = StringIO()
    with suppress(SystemExit):
        call_command("backwave_status", *arguments, stdout=output, stderr=output)
    return output.getvalue()


def register_sending_worker(**changes):
    register_live_worker(names=[PUBLISH, FLUSH], now=None, **changes)


@pytest.mark.django_db
def test_why_and_status_report_an_unreachable_broker(clock):
    id = publish("orders", "paid", 1)
    register_sending_worker(link_away_for=300)
    told = "No worker has reached RabbitMQ for 5 min."

    assert [(each.code, each.act, told in each.text) for each in why(id).reasons] == [
        ("link-away", True, True)
    ]
    assert told in run_status_command()
    register_sending_worker(worker="another")
    assert [each.code for each in why(id).reasons] == ["any-moment"]


@pytest.mark.django_db
@pytest.mark.parametrize("sequence", [None, "order-1"])
def test_delayed_message_shows_in_overview_status_health_and_metrics(
    superuser, broker_errors, clock, settings, sequence
):
    settings.BACKWAVE = {"METRICS_TOKEN": TOKEN}
    broker_errors["paid"] = BrokerUnavailable("a broker queue may be full")
    publish("orders", "paid", 1, sequence=sequence)
    send_and_get_bodies(until=timedelta(minutes=10))
    register_sending_worker(), clear_caches()
    job, page = Job.objects.latest("pk"), superuser.get(OVERVIEW_URL).text

    assert "A message to RabbitMQ has been unsent for 10 min." in visible_text(page)
    assert admin_url("job", "change", job.pk) in page
    assert ("sequence-stuck" in [each.code for each in why(job).reasons]) == bool(sequence)
    assert "unsent for 600 s" in run_status_command("--max-due-age", "300")
    assert "unsent for 600 s" in superuser.get("/backwave/health?max_due_age=300", headers=BEARER).text
    assert scrape_metrics()["messages_oldest_age_seconds default"] == 600
    clear_caches()


@pytest.mark.django_db
@pytest.mark.parametrize("permissions", [(), ("view_payload",)])
def test_page_of_a_job_names_its_stuck_sequence_only_with_view_payload(broker_errors, clock, permissions):
    broker_errors["paid"] = BrokerUnavailable("a broker queue may be full")
    publish("orders", "paid", 1, sequence="zq-ana")
    send_and_get_bodies(until=timedelta(minutes=10))
    client = staff_client("operator", "view_job", *permissions)

    page = client.get(admin_url("job", "change", Job.objects.latest("pk").pk)).text

    assert "The first message of the sequence" in page
    assert ("zq-ana" in page) == bool(permissions)
    assert "zq-ana" not in client.get(OVERVIEW_URL).text
    clear_caches()


@pytest.mark.django_db
def test_status_has_stuck_sequences_and_dead_letters_by_reason(broker_errors, clock):
    broker_errors["paid"] = MessageReturned("no broker queue")
    publish("orders", "paid", 1), publish("orders", "paid", 2, sequence="order-1")
    send_and_get_bodies(until=timedelta(hours=3))

    assert json.loads(run_status_command("--json"))["messages"] == {
        "in_sequences": 1,
        "oldest_age": 10_800,
        "link_away_for": None,
        "stuck": [{"sequence": "order-1", "age": 10_800, "error": "MessageReturned"}],
        "dead_lettered": {PUBLISH: {"MessageReturned": 1}},
        "copies": {},
    }
    assert "sequence order-1 has waited for 3 h: MessageReturned." in run_status_command()
    assert f"Dead-lettered of {PUBLISH}: 1 MessageReturned." in run_status_command()


@pytest.mark.django_db
def test_deleting_a_stuck_message_in_the_admin_unblocks_its_sequence(broker_errors, clock):
    broker_errors["typo"] = MessageReturned("s3cret words")
    for key, sequence in [("typo", "<order-1>"), ("paid", "<order-1>"), ("typo", "order-2")]:
        publish("orders", key, f"s3cret {key}", sequence=sequence)
    send_and_get_bodies(until=timedelta(hours=1))
    page, first = admin_url("outgoing", "changelist"), Outgoing.objects.earliest("pk")
    viewer = staff_client("viewer", "view_outgoing")
    operator = staff_client("operator", "view_outgoing", "delete_outgoing", "view_payload")
    deleting = {"action": "delete_selected", "_selected_action": first.pk, "post": "yes"}

    seen = viewer.get(page, {"sequence": " <order-1> "}).text
    assert [text in seen for text in ("&lt;order-1&gt;", "MessageReturned", "order-2", "s3cret")] == [
        1,
        1,
        0,
        0,
    ]
    assert "s3cret words" in operator.get(page).text
    viewer.post(page, deleting)
    assert send_and_get_bodies() == []
    operator.post(page, deleting)
    assert send_and_get_bodies() == ["s3cret paid"]
    [action] = Action.objects.all()
    assert (action.actor.startswith("operator"), action.detail) == (True, f"<order-1> #{first.pk}")
    assert (
        "delete an unsent message"
        in staff_client("auditor", "view_action").get(admin_url("action", "changelist")).text
    )
