"""The overview shows due jobs also while a pause or a limit holds them back."""

import html
import re

import pytest

from django_backwave import Limit, job, operations
from django_backwave.client import discovery, registry
from tests.admin.conftest import VIEW_PERMISSIONS, staff_client
from tests.monitoring.support import OVERVIEW_URL, visible_text
from tests.monitoring.why.support import register_live_worker
from tests.store.limits.handlers import export
from tests.store.limits.support import enqueue_for_tenants, start_jobs
from tests.support.factories import ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock"), pytest.mark.repeat_on("postgres")]


def overview_after(clock, client, minutes=2):
    clock.advance(minutes=minutes)
    register_live_worker(names=["export", "shop.send_receipt"], now=None)
    return client.get(OVERVIEW_URL).text


def tile_text(page):
    return re.search("Oldest due job (.*?) Slots in use", visible_text(page))[1]


def count_jobs_by_stopped_limit(client, page):
    """Follow each caption's link. Return the captions' texts, with the number of jobs that are listed."""
    captions = re.findall('jobs wait for <a href="(.*?)">(.*?)</a>(.*?)<', page)
    return {
        name + rest: len(client.get(html.unescape(url)).context["cl"].result_list)
        for url, name, rest in captions
    }


def export_under_two_limits(tenant):
    pass


def stop_tenants(tenants):
    enqueue_for_tenants(export, tenants)
    for tenant in set(tenants):
        operations.set_limit("export", each=f"tenant:{tenant}", at_once=0)


@pytest.fixture(autouse=True)
def declared_limits(db, clock):
    start_jobs()


@pytest.mark.parametrize("pause", [{"queue": "default"}, {"name": "export"}])
@pytest.mark.parametrize("is_in_lane", [False, True])
def test_a_paused_job_is_the_oldest(superuser, clock, pause, is_in_lane):
    if is_in_lane:
        export.enqueue()
    else:
        ready_job(name="export", now=None)
    operations.pause(**pause)

    assert tile_text(overview_after(clock, superuser)) == "2 min default, paused"


def test_a_job_behind_a_full_limit_is_the_oldest(superuser, clock):
    enqueue_for_tenants(export, "aa")
    start_jobs()

    assert tile_text(overview_after(clock, superuser, minutes=0.5)) == "30 s default, under a limit"


def test_a_stopped_tenants_job_is_older_than_a_fresh_one(superuser, clock):
    stop_tenants("a")
    clock.advance(minutes=10)
    ready_job(now=None)

    assert tile_text(overview_after(clock, superuser)) == "12 min default, limit stopped"


def test_a_job_that_only_lacks_a_worker_is_not_said_to_be_held_back(superuser, clock):
    export.enqueue()
    operations.pause(name="push")

    assert tile_text(overview_after(clock, superuser)) == "2 min default"


def test_a_late_job_is_shown_in_place_of_an_older_one_that_is_stopped(superuser, clock):
    stop_tenants("a")
    clock.advance(hours=5)
    ready_job(queue="mail", now=None)

    page = overview_after(clock, superuser, minutes=60)

    assert tile_text(page) == "1 h mail; older jobs are paused or under a limit"


def test_each_stopped_tenant_is_named_with_a_link_to_its_jobs(superuser, clock):
    stop_tenants("aab")

    listed = count_jobs_by_stopped_limit(superuser, overview_after(clock, superuser))

    assert listed == {"export/tenant:a (stopped)": 2, "export/tenant:b (stopped)": 1}


@pytest.mark.parametrize(
    ("each", "sees_tenants", "caption", "count"),
    [
        ("tenant:a", True, "second/tenant:a (stopped) in the lane first/tenant:a", 2),
        ("tenant:a", False, "second (stopped for some tenants) in the lane first", 3),
        (None, True, "second (stopped) in the lane first", 3),
    ],
)
def test_a_stopped_limit_leads_to_its_jobs_in_the_lane_of_their_other_limit(
    superuser, clock, monkeypatch, each, sees_tenants, caption, count
):
    discovery.discover_once()
    monkeypatch.setattr(registry._registry, "_tasks", dict(registry._registry._tasks))
    limits = [Limit(name, at_once=5, each="tenant:{tenant}") for name in ("first", "second")]
    task = job(limit=limits)(export_under_two_limits)
    start_jobs()
    operations.set_limit("second", each=each, at_once=0)
    for tenant in "aab":
        task.enqueue(tenant)
    client = superuser if sees_tenants else staff_client("viewer", "view_job")

    assert count_jobs_by_stopped_limit(client, overview_after(clock, client)) == {caption: count}


def test_a_sample_of_stopped_tenants_is_not_given_as_their_number(superuser, clock):
    stop_tenants([str(number) for number in range(300)])

    page = overview_after(clock, superuser)

    assert len(re.findall("jobs wait for <a", page)) == 5
    assert re.search(r"\(stopped\) and at least \d+ more", visible_text(page))


def test_a_user_who_may_not_see_tenants_gets_the_name_of_their_limit(clock):
    stop_tenants("ab")

    page = overview_after(clock, staff_client("viewer", *VIEW_PERMISSIONS))

    assert re.findall("jobs wait for <a.*?>(.*?)</a>", page) == ["export"]
    assert "tenant:" not in page
