"""What an operator types either takes effect, or is answered with why it may not."""

import re

import pytest
from django.contrib.admin.utils import quote

from django_backwave import models, operations, why
from django_backwave.core.outcome import Snoozed
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Action
from tests.admin.conftest import admin_url, page_messages, staff_client
from tests.monitoring.support import visible_text
from tests.store.latches.support import settle_job
from tests.store.limits.handlers import both, export, free, push
from tests.store.limits.support import enqueue_for_tenants, start_jobs, tenants_of

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock")]


@pytest.fixture
def operator_client():
    start_jobs()
    return staff_client("ana", "view_limit", "view_job", "operate_job")


def test_stopping_a_limit_also_stops_a_tenant_with_an_override(caplog):
    result, *_ = enqueue_for_tenants(export, "aaab")
    operations.set_limit("export", each="tenant:a", at_once=3)
    operations.set_limit("export", at_once=0)
    assert start_jobs() == []
    assert [each.values["limit"] for each in why(result).reasons if each.code == "limit-stopped"] == [
        "export"
    ]
    operations.set_limit("export", each="tenant:b", at_once=2)

    assert "action=stopped_limit limit=export/tenant:b" in caplog.text


def close_tenant_limits():
    enqueue_for_tenants(export, "aabb")
    for job in start_jobs():
        settle_job(job, Snoozed(30, closes=True))
    assert start_jobs() == []


def test_opening_a_limit_opens_its_tenants():
    close_tenant_limits()

    assert (operations.open_limit("export"), operations.open_limit("export")) == (True, False)
    assert sorted(tenants_of(start_jobs())) == list("ab")
    assert list(Action.objects.values_list("verb", "name")) == [("open_limit", "export")]


def test_admin_open_now_reopens_all_tenants_of_a_limit(operator_client):
    address = admin_url("limit", "change", "export")
    assert "Open now" not in operator_client.get(address).text
    close_tenant_limits()
    assert "Open now" in operator_client.get(address).text
    operator_client.post(address, {"_open": ""})

    assert len(start_jobs()) == 2


@pytest.mark.parametrize(
    ("name", "each"),
    [
        ("export", "tenant:a"),
        ("export", "export/tenant:a"),
        ("export", "\u200b \u201cexport/tenant:a\u201d\n"),
        ("export/tenant:a", None),
    ],
)
def test_set_limit_accepts_a_pasted_lane_name_as_the_tenant(name, each, caplog):
    enqueue_for_tenants(export, "ab")

    assert operations.set_limit(name, each=each, at_once=0)
    assert (tenants_of(start_jobs()), "action=" in caplog.text) == ("b", False)
    assert operations.reset_limit(name, each=each)
    assert tenants_of(start_jobs()) == "a"


@pytest.mark.parametrize("name", ["a ", "export/a"])
def test_set_limit_does_not_normalize_the_name_of_an_existing_tenant(name):
    enqueue_for_tenants(export, [name, "a"])
    operations.set_limit("export", each=f"tenant:{name}", at_once=0)

    assert [job.lane for job in start_jobs()] == ["export/tenant:a"]


@pytest.mark.parametrize("each", ["7", "Tenant:7"])
def test_set_limit_refuses_a_tenant_that_does_not_match_the_each_format(each):
    enqueue_for_tenants(export, [7])

    with pytest.raises(InvalidJob, match=f"'tenant:{{tenant}}', with the job's arguments .* got {each!r}"):
        operations.set_limit("export", each=each, at_once=0)

    assert not models.Limit.objects.filter(set_at_once=0).exists()


def test_reset_limit_removes_an_override_that_does_not_match_the_each_format(clock):
    start_jobs()
    models.Limit.objects.create(key="export/7", spent_at=clock.now, set_at_once=0)

    assert operations.reset_limit("export", each="7")


def test_set_limit_for_a_tenant_without_jobs_applies_and_warns_each_time(caplog):
    enqueue_for_tenants(export, ["acme"])
    changed = [operations.set_limit("export", each="tenant:acne", at_once=0) for _ in range(2)]

    assert changed == [True, False]
    assert caplog.text.count("waits or has run lately.") == 2


def test_admin_tenant_search_accepts_lane_names_and_explains_mismatches(operator_client):
    enqueue_for_tenants(export, ["acme"])
    address, found = (
        admin_url("limit", "change", "export"),
        admin_url("limit", "change", quote("export/tenant:acme")),
    )

    def search(text):
        page = operator_client.get(address, {"tenant": text}, follow=True)
        return page.redirect_chain[-1][0], " ".join(page_messages(page))

    assert search("export/tenant:acme") == (found, "")
    assert search("acme")[0] == address
    assert search("acme")[1].endswith("got 'acme'.")
    assert search("tenant:acne")[1].endswith("waits or has run lately.")
    assert [search(each)[0] for each in ("\0", "x" * 300)] == [address] * 2


def test_admin_rejects_an_override_that_does_not_match_the_each_format(operator_client):
    page = operator_client.post(admin_url("limit", "change", quote("export/acme")), {"at_once": "0"})

    assert "are written as 'tenant:{tenant}'" in visible_text(page.text)
    assert not Action.objects.exists()


def test_admin_counts_a_job_under_each_of_its_limits(operator_client):
    *_, waiter = enqueue_for_tenants(both, "aaaaa")
    start_jobs()
    page = operator_client.get(admin_url("limit", "change", quote("in all"))).text

    assert "Running 2 of 5" in visible_text(page)
    assert "Waiting 3" in visible_text(page)
    assert "Together with per tenant" in visible_text(page)
    operations.set_limit("in all", at_once=2)
    assert "Together with in all blocked now" in visible_text(
        operator_client.get(admin_url("limit", "change", quote("per tenant"))).text
    )
    operations.reset_limit("in all")
    assert waiter.id in page
    assert re.search(
        r"in all 2 of 5 \S \S 3 ", visible_text(operator_client.get(admin_url("limit", "changelist")).text)
    )


@pytest.mark.parametrize(("lane", "cancelled"), [("crm/a", [0]), ("crm", [0, 1]), ("cr", [])])
def test_cancel_matching_by_lane_includes_children_not_yet_in_the_lane(lane, cancelled):
    parent = free.enqueue()
    calls = (push, "a"), (push, "b"), (export, "a"), (free, "a")
    children = [task.using(after=parent).enqueue(tenant) for task, tenant in calls]

    operations.cancel_matching(lane=lane)

    for each in children:
        each.refresh()
    assert [place for place, each in enumerate(children) if each.is_finished] == cancelled
