"""The filters of the audit log."""

import pytest

from django_backwave import operations, schedules
from tests.admin.conftest import admin_url, page_messages
from tests.features.schedules.handlers import tick
from tests.store.limits.handlers import export, push
from tests.support.factories import ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres")]

ACTIONS = admin_url("action", "changelist")


@pytest.fixture(autouse=True)
def actions(db):
    operations.pause(queue="default", actor="ana (id 1)")
    operations.cancel([ready_job(queue="default").pk], actor="ben")
    operations.cancel([ready_job(queue="other").pk], actor="cem")
    operations.set_limit("crm", at_once=1, actor="dan")
    operations.set_limit("export", each="tenant:7", at_once=2, actor="eve")
    operations.pause(name=export.job_name, actor="fay")
    operations.pause(name=push.job_name, actor="ana (id 1)")
    schedules.put("report", tick, "@daily", actor="gus")
    schedules.put("report2", tick, "@daily", actor="hal")


@pytest.mark.parametrize(
    ("query", "actors"),
    [
        ({"actor": " ana "}, "ana ana"),
        ({"queue": "default"}, "ben ana"),
        ({"queue": "default", "actor": "ana"}, "ana"),
        ({"limit": "export"}, "eve"),
        ({"limit": "export/tenant:7"}, "eve"),
        ({"limit": "export/tenant:8"}, ""),
        ({"schedule": "report"}, "gus"),
        ({"schedule": "stored:report"}, "gus"),
    ],
)
def test_filters(superuser, query, actors):
    listed = superuser.get(ACTIONS, query).context["cl"].result_list

    assert " ".join(each.actor[:3] for each in listed) == actors


def test_a_user_who_may_not_see_tenants_cannot_filter_by_one(viewer):
    page = viewer.get(ACTIONS, {"limit": "export/tenant:7"})

    assert not page.context["cl"].result_list
    assert "Type only the limit's name" in page_messages(page)[0]
