"""The filter by actor ignores letter case. The others heed it, because it can tell two names apart."""

import pytest

from django_backwave import operations, schedules
from tests.admin.conftest import admin_url, page_messages
from tests.features.schedules.handlers import tick
from tests.store.limits import handlers  # noqa: F401 - they declare the limit "export"
from tests.support.factories import ready_job

pytestmark = pytest.mark.django_db


def listed(client, model, **query):
    return client.get(admin_url(model, "changelist"), query).context["cl"].result_list


@pytest.mark.parametrize(
    ("typed", "actor"),
    [
        ("ANA", "Ana (id 1)"),
        ("ana (ID", "Ana (id 1)"),
        ("özlem (i", "Özlem (id 2)"),
        ("ÖZLEM", "Özlem (id 2)"),
        ("İLKER", "İlker Kaya"),
    ],
)
def test_the_filter_by_actor_ignores_case(superuser, typed, actor):
    for number, each in enumerate(["Ana (id 1)", "Özlem (id 2)", "İlker Kaya"]):
        operations.pause(queue=f"queue{number}", actor=each)

    assert [each.actor for each in listed(superuser, "action", actor=typed)] == [actor]


@pytest.mark.parametrize(
    "text",
    [
        "İlker Kaya",
        "ΟΔΟΣ",
        "Οδυσσέας",
        "STRAẞE",
        "Straße",
        "a.b(ü)[+*$^\\|?{1}",
        "100%_x",
        "é-#&~ x",
        "山田 😀",
        "ǅx",
        "ᲐᲑ",
    ],
)
def test_an_actor_or_a_name_that_is_typed_exactly_is_found(superuser, text):
    operations.pause(queue="mail", actor=text)
    operations.resume(queue="mail", actor="100xyx")
    job = ready_job(name=text)

    assert [each.actor for each in listed(superuser, "action", actor=text)] == [text]
    assert listed(superuser, "job", name=text) == [job]


@pytest.mark.parametrize("tenant", ["a", "A", "İz"])
def test_the_filter_by_limit_tells_tenants_apart_by_case(superuser, tenant):
    for each in ("a", "A", "İz"):
        operations.set_limit("export", each=f"tenant:{each}", at_once=0)
    lane = f"export/tenant:{tenant}"

    assert [each.name for each in listed(superuser, "action", limit=lane)] == [lane]


def test_the_filter_by_schedule_tells_schedules_apart_by_case(superuser):
    schedules.put("Report", tick, "@daily", actor="ana")
    schedules.put("report", tick, "@daily", actor="ben")

    assert [each.actor for each in listed(superuser, "action", schedule="Report")] == ["ana"]


@pytest.mark.parametrize(
    "other",
    [
        pytest.param("über.Send", id="beyond ASCII"),
        pytest.param("Über.send", marks=pytest.mark.only_on("postgres", "mysql")),
    ],
)
def test_the_filter_by_name_selects_no_job_of_another_case(superuser, other):
    job = ready_job(name="Über.Send")
    ready_job(name=other)

    assert listed(superuser, "job", name="Über.Send") == [job]


@pytest.mark.parametrize("model", ["job", "action", "key"])
def test_a_queue_in_the_wrong_case_gets_a_hint(superuser, model):
    ready_job(queue="mail")

    page = superuser.get(admin_url(model, "changelist"), {"queue": "MAIL"})

    assert page_messages(page) == ["“MAIL” is not a known name. Did you mean “mail”?"]
