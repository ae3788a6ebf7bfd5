"""A secret that is typed into the admin arrives whole, and stays out of error mails."""

import json
import logging
from unittest.mock import Mock
from uuid import uuid4

import pytest
from django.contrib.admin import AdminSite
from django.forms import Widget
from django.urls import reverse
from django.utils.log import AdminEmailHandler

from django_backwave import schedules
from django_backwave.base import encryption
from django_backwave.testing import run_jobs
from tests.integration.personal_data.support import MARKER, columns_with_marker

pytestmark = pytest.mark.django_db

PEM = f"-----BEGIN KEY-----\n{MARKER}\n-----END KEY-----\n"


def enqueue_form(jobs, token):
    url = f"{reverse('admin:django_backwave_job_enqueue')}?job={jobs.connect.job_name}"
    return url, {"token": uuid4(), "arg_account": "7", "arg_token": token}


def schedule_form(jobs, token):
    form = {"name": "s", "job": jobs.connect.job_name, "when": "0 * * * *", "tz": "UTC", "catch_up": 1}
    return reverse("admin:django_backwave_schedule_add"), form | {"args": json.dumps([7, token])}


def schedule_edit_form(jobs, token):
    schedules.put("s", jobs.record_arguments, "0 * * * *")
    return reverse("admin:django_backwave_schedule_edit", args=["stored:s"]), schedule_form(jobs, token)[1]


@pytest.mark.parametrize(
    ("sent", "received"),
    [(PEM.replace("\n", "\r\n"), PEM), (f"{MARKER}\r\n", MARKER), (f" {MARKER} ", f" {MARKER} ")],
    ids=["several lines", "one line and Enter", "spaces"],
)
def test_enqueue_form_keeps_the_line_breaks_within_a_secret(jobs, admin_client, sent, received):
    url, form = enqueue_form(jobs, sent)
    assert '<textarea name="arg_token"' in admin_client.get(url).text

    admin_client.post(url, form)
    run_jobs()

    assert jobs.seen == [received]


def test_schedule_form_keeps_escaped_line_breaks_and_refuses_raw_ones(jobs, admin_client):
    url, form = schedule_form(jobs, PEM)
    assert "This is not JSON" in admin_client.post(url, form | {"args": f'[7, "{PEM}"]'}).text

    rule = admin_client.post(url, form).context["form"].rule.text
    admin_client.post(url, form | {"_save": rule})
    schedules.run_now("s")
    run_jobs()

    assert jobs.seen == [PEM]
    assert columns_with_marker() == set()


@pytest.mark.parametrize("build_form", [enqueue_form, schedule_form, schedule_edit_form])
@pytest.mark.parametrize(
    "broken",
    [(AdminSite, "has_permission"), (encryption, "encrypt"), (Widget, "_render")],
    ids=["before the view", "in the view", "in the template"],
)
def test_error_mail_does_not_have_the_secret(jobs, admin_client, monkeypatch, settings, build_form, broken):
    settings.ADMINS, admin_client.raise_request_exception = ["ops@example.com"], False
    monkeypatch.setattr(mail_handler(), "send_mail", send_mail := Mock())
    monkeypatch.setattr(mail_handler(), "include_html", True)
    url, form = build_form(jobs, MARKER)
    if broken[0] is Widget:
        form |= {"arg_account": "invalid"}  # so that the enqueue form is shown again
    monkeypatch.setattr(*broken, fail)

    assert admin_client.post(url, form).status_code == 500

    text, html = send_mail.call_args.args[1], send_mail.call_args.kwargs["html_message"]
    assert "ZeroDivisionError" in text
    assert MARKER not in text + html


def mail_handler():
    return next(each for each in logging.getLogger("django").handlers if isinstance(each, AdminEmailHandler))


def fail(*args, **kwargs):
    raise ZeroDivisionError
