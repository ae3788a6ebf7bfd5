"""The form that copies a job hides a string that was stored before its parameter became a `Secret`."""

from importlib import import_module

import pytest

from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.admin.conftest import admin_url
from tests.admin.forms import submit_enqueue_form
from tests.integration.personal_data.support import MARKER
from tests.support.factories import ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]


@pytest.fixture
def old_job(write_module):
    """A function that defines a handler, stores a call in plain text, and returns the address of its form."""

    def old_job(parameters, args, kwargs=None):
        source = f"""
from django_backwave import Secret, job
calls = []
@job
def handler({parameters}):
    calls.append(locals())
"""
        module = import_module(write_module(source))
        row = ready_job(name=module.handler.job_name)
        Job.objects.update(payload={"args": args, "kwargs": kwargs or {}})
        return module, admin_url("job", "enqueue", row.pk)

    return old_job


@pytest.mark.parametrize(
    ("parameters", "args", "kwargs"),
    [
        ("token: Secret", [MARKER], {}),
        ("token: Secret | None = None", [], {"token": MARKER}),
        ("token: Secret | int", [MARKER], {}),
        ("tokens: list[Secret]", [[MARKER]], {}),
        ("tokens: dict[str, Secret]", [{"a": MARKER}], {}),
        ("*tokens: Secret", [MARKER], {}),
        ("**tokens: Secret", [], {"a": MARKER}),
        ("token: Secret, added_since: int", [MARKER], {}),
    ],
)
def test_the_form_does_not_show_it(admin_client, old_job, parameters, args, kwargs):
    _, address = old_job(parameters, args, kwargs)

    page = admin_client.get(address)

    assert page.context["form"]
    assert MARKER not in page.text


@pytest.mark.parametrize(
    ("typed", "token"), [({}, MARKER), ({"number": "8"}, MARKER), ({"tokens": '["new"]'}, "new")]
)
def test_the_copy_keeps_it_unless_it_is_replaced(admin_client, old_job, typed, token):
    module, address = old_job("number: int, tokens: list[Secret]", [7, [MARKER]])
    original = Job.objects.get()

    submit_enqueue_form(admin_client, address, **typed)
    original.delete()
    run_jobs()

    assert [call["tokens"][0].reveal() for call in module.calls] == [token]
    assert MARKER not in str(Job.objects.get().payload)


def test_an_edited_field_that_still_has_the_mask_is_refused(admin_client, old_job):
    _, address = old_job("tokens: list[Secret]", [[MARKER]])

    page = submit_enqueue_form(admin_client, address, tokens='[{"$secret": "masked"}, "new"]')

    assert "Type each secret in place of" in page.text
    assert Job.objects.count() == 1
