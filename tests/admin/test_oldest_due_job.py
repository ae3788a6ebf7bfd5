"""The overview shows due jobs also while a pause or a limit holds them back."""

import html
import re

import pytest

from django_backwave import operations
from tests.admin.conftest import VIEW_PERMISSIONS, staff_client
from tests.monitoring.support import OVERVIEW_URL, visible_text
from tests.monitoring.why.support import register_live_worker
from tests.store.limits.handlers import export
from tests.store.limits.support import enqueue_for_tenants, start_jobs
from tests.support.factories import ready_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock"), pytest.mark.extra_on("mysql")]


def overview_after(clock, client, minutes=2):
    clock.advance(minutes=minutes)
    register_live_worker(names=["export", "shop.send_receipt"], now=None)
    return client.get(OVERVIEW_URL).text


def tile_text(page):
    return re.search("Oldest due job (.*?) Slots in use", visible_text(page))[1]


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

    links = re.findall('jobs wait for <a href="(.*?)">(.*?)</a>', overview_after(clock, superuser))

    listed = {name: len(superuser.get(html.unescape(url)).context["cl"].result_list) for url, name in links}
    assert listed == {"export/tenant:a": 2, "export/tenant:b": 1}


def test_a_user_who_may_not_see_tenants_gets_the_name_of_their_limit(clock):
    stop_tenants("ab")

    page = overview_after(clock, staff_client("viewer", *VIEW_PERMISSIONS))

    assert re.findall("jobs wait for <a.*?>(.*?)</a>", page) == ["export"]
    assert "tenant:" not in page
