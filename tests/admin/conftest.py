"""Who looks at the admin, and what lies there to be seen."""

from __future__ import annotations

import re

import pytest
from django.contrib.auth.models import Permission, User
from django.test import Client
from django.urls import reverse

from django_backwave.core.outcome import ErrorInfo, Failed, Succeeded, Unroutable
from django_backwave.models import Job
from tests.api import handlers  # noqa: F401 - they make "mail" a known queue, also if only these tests run
from tests.support.factories import claim_again, claimed_job, make_report, ready_job, settle_reports

#: What nobody may read without `view_payload`, in every place that holds text of a job's own.
SECRETS = {
    "payload": "s3cret-argument",
    "output": "s3cret-output",
    "cause": "s3cret-cause",
    "message": "s3cret-message",
    "traceback": "s3cret-traceback",
}
VIEW_PERMISSIONS = ("view_job", "view_lease", "view_worker", "view_action")
PAYLOAD = f'{{"args":["{SECRETS["payload"]}"],"kwargs":{{}}}}'


def admin_url(model: str, page: str, *args: object) -> str:
    """Return the address of a page of ours."""
    return reverse(f"admin:django_backwave_{model}_{page}", args=args)


def staff_client(name: str, *permissions: str, superuser: bool = False) -> Client:
    """Return a browser in which a new member of staff is logged in."""
    user = User.objects.create_user(name, password="x", is_staff=True, is_superuser=superuser)
    user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    assert user.user_permissions.count() == len(permissions)
    client = Client()
    client.force_login(user)
    return client


@pytest.fixture
def superuser(db) -> Client:
    return staff_client("root", superuser=True)


@pytest.fixture
def viewer(db) -> Client:
    """Sees every page, and may do nothing."""
    return staff_client("viewer", *VIEW_PERMISSIONS)


@pytest.fixture
def canceller(db) -> Client:
    """Sees every page, and may cancel."""
    return staff_client("canceller", *VIEW_PERMISSIONS, "cancel_job")


@pytest.fixture
def staff_without_permissions(db) -> Client:
    """Is staff, without any permission."""
    return staff_client("nobody")


def page_messages(response) -> list[str]:
    """Return the messages on the page that a response leads to."""
    return [str(message) for message in response.context["messages"]]


def job_with_secrets(kind: str) -> Job:
    """Return a job that holds a secret in each of its texts, in some state."""
    error = ErrorInfo(
        class_path="shop.OutOfStock", message=SECRETS["message"], traceback=SECRETS["traceback"]
    )
    if kind == "ready":
        return ready_job(payload=PAYLOAD, cause=SECRETS["cause"])
    job = claimed_job(payload=PAYLOAD, cause=SECRETS["cause"], max_attempts=1 if kind == "dead" else 3)
    if kind == "succeeded":
        settle_reports(make_report(job, Succeeded(f'"{SECRETS["output"]}"')))
    elif kind == "dead":
        settle_reports(make_report(job, Failed(error)))
    elif kind == "unroutable":
        settle_reports(make_report(job, Unroutable(SECRETS["cause"])))
    elif kind == "running again":
        settle_reports(make_report(job, Failed(error)))
        Job.objects.filter(pk=job.job_id).update(due_at=Job.objects.get(pk=job.job_id).enqueued_at)
        claim_again(job)
    Job.objects.filter(pk=job.job_id).exclude(cause="").update(cause=SECRETS["cause"])
    return Job.objects.get(pk=job.job_id)


JOB_SITUATIONS = ("ready", "running", "running again", "succeeded", "dead", "unroutable")


def uncapped_counts(statements) -> list[str]:
    """Return the statements that count rows, except for the capped counts of the states."""
    capped = r"LIMIT 1001\) subquery$|LIMIT \d{4}\) examined GROUP BY phase"
    return [sql for sql in statements if sql.count("COUNT(") > len(re.findall(capped, sql))]


def without_retry_error_query(sql: str) -> str:
    """Leave out the one read of a message that needs no permission: the class in that of a Celery retry."""
    return re.sub(r"history\.TaskRetry'.*? THEN SUBSTR.*? ELSE ", "", sql)
