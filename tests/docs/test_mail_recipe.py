"""The files of `docs/mail.md` run as an app, with Django's SMTP backend and a mock of `smtplib.SMTP`."""

import email
import email.policy
import logging
import smtplib
from datetime import timedelta
from itertools import chain, repeat
from unittest.mock import patch

import pytest
from django.core import mail
from django.core.management import call_command
from django.db import OperationalError, transaction
from django.test import override_settings
from django.utils import timezone, translation
from django.utils.log import AdminEmailHandler

from django_backwave import JobState, operations
from django_backwave.models import Job
from django_backwave.testing import enqueued_jobs, run_jobs, run_schedules
from tests.docs.code_blocks import DOCS, code_blocks
from tests.docs.support import failing_once, installed_shop, run_with_retries

PAGE = DOCS / "mail.md"

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def sendmail():
    """Return the mock that gets each mail's sender, recipients and bytes."""
    with patch("smtplib.SMTP") as smtp:
        yield smtp.return_value.sendmail


@pytest.fixture(autouse=True)
def stored_mails(transactional_db, empty_registries, clock, tmp_path):
    """Install the recipe with the page's settings, and return its manager."""
    [code] = (block.code for block in code_blocks(PAGE) if block.code.startswith("# settings.py"))
    values = {"ADMINS": ["ops@example.com"]}
    exec(code, {}, values)  # noqa: S102
    with installed_shop(PAGE, tmp_path) as shop, override_settings(**values):
        yield shop.models.StoredMail.objects


def send_receipt(subject="Receipt", sender="shop@example.com"):
    return mail.send_mail(subject, "Thank you", sender, ["ada@example.com"])


def last_message(sendmail):
    return email.message_from_bytes(sendmail.call_args.args[2], policy=email.policy.default)


def attempted_recipients(sendmail):
    return [each for call in sendmail.call_args_list for each in call.args[1]]


def refusal(code):
    return smtplib.SMTPRecipientsRefused({"ada@example.com": (code, b"Refused")})


def report_an_error():
    AdminEmailHandler().emit(logging.makeLogRecord({"msg": "No database", "levelname": "ERROR"}))


def test_a_mail_arrives_with_all_its_parts_after_an_outage(stored_mails, sendmail):
    pdf = bytes(range(256)) * 4096  # four times the payload limit
    message = mail.EmailMultiAlternatives(
        "Grüße aus 東京",
        "Schön 🎉",
        "Café <shop@example.com>",
        ["Zoë <zoe@bücher.example>"],
        cc=["cc@example.com"],
        bcc=["hidden@example.com"],
        reply_to=["help@example.com"],
    )
    message.attach_alternative("<p>Schön</p>", "text/html")
    message.attach("März.pdf", pdf, "application/pdf")
    sendmail.side_effect = [smtplib.SMTPServerDisconnected, {}, {}, {}]

    assert message.send() == 1
    sendmail.assert_not_called()
    assert run_with_retries() == ["failed", *["succeeded"] * 4]

    sender, _, content = sendmail.call_args.args
    assert smtplib.quoteaddr(sender) == "<shop@example.com>"
    assert [smtplib.quoteaddr(each) for each in attempted_recipients(sendmail)[1:]] == [
        "<cc@example.com>",
        "<hidden@example.com>",
        "<zoe@xn--bcher-kva.example>",
    ]
    assert b"hidden@" not in content
    assert content.count(b"\n") == content.count(b"\r\n")
    received = last_message(sendmail)
    assert (received["Subject"], received["Reply-To"]) == ("Grüße aus 東京", "help@example.com")
    assert received.get_body(["plain"]).get_content().strip() == "Schön 🎉"
    assert received.get_body(["html"]).get_content().strip() == "<p>Schön</p>"
    [attachment] = received.iter_attachments()
    assert (attachment.get_filename(), attachment.get_content()) == ("März.pdf", pdf)
    assert not stored_mails.exists()


def test_lazy_strings_use_the_language_of_the_caller(sendmail):
    lazy = translation.gettext_lazy
    with translation.override("de"):
        mail.send_mail(lazy("Monday"), "Hello", lazy("shop@example.com"), [lazy("ada@example.com")])

    run_jobs()

    assert last_message(sendmail)["Subject"] == "Montag"


def test_each_mail_with_a_recipient_gets_its_own_job():
    recipients = (["ada@example.com"], [], ["bob@example.com"])

    assert mail.send_mass_mail([("News", "Hello", None, each) for each in recipients]) == 2
    assert len(enqueued_jobs("shop.jobs.send_stored_mail")) == 2


def test_a_rollback_sends_nothing(stored_mails, sendmail):
    with transaction.atomic():
        send_receipt()
        transaction.set_rollback(True)

    assert (run_jobs(), stored_mails.count(), sendmail.call_count) == ([], 0, 0)


def test_a_failed_enqueue_leaves_no_row(stored_mails):
    with failing_once("INSERT", Job), pytest.raises(OperationalError):
        send_receipt()

    assert not stored_mails.exists()


def test_a_failed_write_after_sending_repeats_no_mail(stored_mails, sendmail):
    """At a strict isolation level, a write that conflicts with another recipient's job fails in this way."""
    mail.send_mail("Receipt", "Thank you", "shop@example.com", THREE_RECIPIENTS)

    with failing_once("DELETE", stored_mails.model):
        assert run_with_retries().count("failed") == 1

    assert attempted_recipients(sendmail) == THREE_RECIPIENTS
    assert not stored_mails.exists()


def test_a_lost_answer_repeats_the_identical_mail(stored_mails, sendmail):
    sendmail.side_effect = [smtplib.SMTPServerDisconnected, {}]
    send_receipt()

    run_with_retries()

    first, second = sendmail.call_args_list
    assert first == second
    assert last_message(sendmail)["Message-ID"]
    assert not stored_mails.exists()


def test_a_temporary_refusal_is_retried(sendmail):
    sendmail.side_effect = [refusal(450), {}]
    send_receipt()

    assert run_with_retries() == ["failed", "succeeded", "succeeded"]


def test_a_permanent_refusal_is_dead_lettered_and_can_be_requeued(sendmail):
    sendmail.side_effect = chain([refusal(550)], repeat({}))  # Django may also report the dead letter
    send_receipt()

    [run] = run_jobs()
    assert run.result.state is JobState.DEAD_LETTERED
    operations.requeue([run.result.id])

    assert run_with_retries() == ["succeeded", "succeeded"]
    assert last_message(sendmail)["Subject"] == "Receipt"


def refuse_like_smtplib(sendmail, **codes_by_name):
    """Answer each recipient with its next code, or accept it. Return the list of accepted recipients."""
    accepted = []

    def send(sender, recipients, content):
        codes = {each: codes_by_name.get(each.partition("@")[0]) for each in recipients}
        refused = {each: (left.pop(0), b"Refused") for each, left in codes.items() if left}
        if len(refused) == len(recipients):
            raise smtplib.SMTPRecipientsRefused(refused)
        accepted.extend(each for each in recipients if each not in refused and sender != "server@example.com")
        return refused

    sendmail.side_effect = send
    return accepted


THREE_RECIPIENTS = ["ada@example.com", "bob@example.com", "eve@example.com"]


def test_each_recipient_is_retried_or_dead_lettered_alone(stored_mails, sendmail):
    accepted = refuse_like_smtplib(sendmail, bob=[450, 450], eve=[550])
    mail.send_mail("Receipt", "Thank you", "shop@example.com", THREE_RECIPIENTS)

    run_with_retries()

    assert accepted == ["ada@example.com", "bob@example.com"]
    operations.requeue([Job.objects.get(state=JobState.DEAD_LETTERED).pk])
    run_jobs()
    assert accepted == THREE_RECIPIENTS
    assert not stored_mails.exists()


def test_an_address_in_to_and_cc_gets_one_copy(sendmail):
    mail.EmailMessage(
        "Receipt", "", "shop@example.com", ["Ada <ada@example.com>"], cc=["ada@example.com"]
    ).send()

    run_jobs()

    assert attempted_recipients(sendmail) == ["ada@example.com"]


def test_a_stored_job_for_a_whole_mail_reaches_each_recipient(stored_mails, sendmail):
    from shop.jobs import send_stored_mail

    accepted = refuse_like_smtplib(sendmail, bob=[450])
    send_stored_mail.enqueue(
        stored_mails.create(sender="shop@example.com", recipients=THREE_RECIPIENTS, content=b"Thank you")
    )

    run_with_retries()

    assert sorted(accepted) == THREE_RECIPIENTS
    assert not stored_mails.exists()


def test_unsent_mail_is_deleted_after_35_days(stored_mails):
    for days in (34, 36):
        sender = f"{days}@example.com"
        send_receipt(sender=sender)
        stored_mails.filter(sender=sender).update(created_at=timezone.now() - timedelta(days=days))
    operations.cancel([each.id for each in enqueued_jobs()])

    run_schedules("shop.jobs.delete_unsent_mail", until=timedelta(days=1), run=True)

    assert stored_mails.get().sender == "34@example.com"


def test_an_alert_bypasses_the_queue(sendmail, clock):
    sendmail.side_effect = chain([refusal(550)], repeat({}))  # Django may also report the dead letter
    with override_settings(BACKWAVE={"ALERT": "django_backwave.alerts.mail_admins"}):
        send_receipt()
        run_jobs()
        clock.advance(minutes=2)

        call_command("backwave_status", "--alert")

    assert last_message(sendmail)["To"] == "ops@example.com"
    assert "dead-lettered" in last_message(sendmail).get_content()
    assert enqueued_jobs("shop.jobs.send_stored_mail") == []


def test_an_error_report_is_sent_without_the_database(sendmail, django_assert_num_queries):
    with django_assert_num_queries(0):
        report_an_error()

    assert last_message(sendmail)["Subject"] == "[Django] ERROR: No database"


def test_server_mail_fails_silently_only_on_request(sendmail):
    from shop.mail import JobBackend

    sendmail.side_effect = smtplib.SMTPServerDisconnected
    message = mail.EmailMessage("[Django] Help", "", "server@example.com", ["ops@example.com"])

    assert JobBackend(fail_silently=True).send_messages([message]) == 0
    with pytest.raises(smtplib.SMTPServerDisconnected):
        message.send()


def test_the_sender_or_the_prefix_alone_does_not_bypass_the_queue():
    send_receipt(sender="server@example.com")
    send_receipt(subject="[Django] Receipt")

    assert len(enqueued_jobs("shop.jobs.send_stored_mail")) == 2
