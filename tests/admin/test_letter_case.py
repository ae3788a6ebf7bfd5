"""A filter for a part of a text ignores letter case, and one for an exact name suggests the right case."""

import pytest

from django_backwave import operations, schedules
from tests.admin.conftest import admin_url, page_messages
from tests.features.schedules.handlers import tick
from tests.store.limits import handlers  # noqa: F401 - they declare the limit "crm"
from tests.support.factories import ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.extra_on("postgres", "mysql")]


@pytest.mark.parametrize(
    ("query", "actor"),
    [
        ({"actor": "ANA"}, "Ana (id 1)"),
        ({"actor": "ana (ID"}, "Ana (id 1)"),
        ({"actor": "özlem (i"}, "Özlem (id 2)"),
        ({"actor": "ÖZLEM"}, "Özlem (id 2)"),
        ({"limit": "CRM"}, "Ana (id 1)"),
        ({"schedule": "report"}, "Özlem (id 2)"),
        ({"schedule": "Stored:REPORT"}, "Özlem (id 2)"),
    ],
)
def test_the_audit_logs_filters_ignore_case(superuser, query, actor):
    operations.set_limit("crm", at_once=1, actor="Ana (id 1)")
    schedules.put("Report", tick, "@daily", actor="Özlem (id 2)")
    schedules.put("Report2", tick, "@daily", actor="ben")

    listed = superuser.get(admin_url("action", "changelist"), query).context["cl"].result_list

    assert [each.actor for each in listed] == [actor]


@pytest.mark.parametrize("typed", ["sendmail", "SENDMAIL", "übersicht"])
def test_the_filter_by_a_part_of_the_name_ignores_case(superuser, typed):
    job = ready_job(name="Übersicht.SendMail")
    ready_job(name="shop.charge")

    assert superuser.get(admin_url("job", "changelist"), {"name": typed}).context["cl"].result_list == [job]


@pytest.mark.parametrize("model", ["job", "action", "key"])
def test_a_queue_in_the_wrong_case_gets_a_hint(superuser, model):
    ready_job(queue="mail")

    page = superuser.get(admin_url(model, "changelist"), {"queue": "MAIL"})

    assert page_messages(page) == ["“MAIL” is not a known name. Did you mean “mail”?"]
