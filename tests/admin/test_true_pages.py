"""The overview and the pages of schedules say only what is true, and lead to a remedy."""

import re
from datetime import timedelta

import pytest
from django.contrib.admin.utils import quote

from django_backwave import operations, schedules
from django_backwave.models import Job
from tests.admin.conftest import admin_url
from tests.admin.forms import initial_form_data
from tests.features.schedules.handlers import tick
from tests.monitoring.support import OVERVIEW_URL, visible_text
from tests.monitoring.why.support import register_live_worker
from tests.store.limits.handlers import push
from tests.store.limits.support import enqueue_for_tenants, start_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock"), pytest.mark.repeat_on("postgres")]


def test_why_of_an_unserved_queue_opens_the_stuck_job_which_counts_as_due(superuser, clock):
    [stuck] = enqueue_for_tenants(push, "a")
    later = push.using(run_after=clock.now + timedelta(days=30)).enqueue()
    assert Job.objects.get(pk=stuck.id).lane
    clock.advance(minutes=20)
    register_live_worker(queues=["other"], now=None)

    page = superuser.get(OVERVIEW_URL).text

    [line] = [each for each in re.findall("<li data-word.*?</li>", page) if "serves the queue" in each]
    assert (stuck.id in line, later.id in line) == (True, False)
    assert "due now: 1, of which 1 under limits" in page


def test_a_line_without_why_has_its_remedy(superuser):
    assert "No worker is alive. Start a worker: manage.py backwave_worker" in superuser.get(OVERVIEW_URL).text


def test_a_stopped_limit_gives_its_queue_a_badge_immediately(superuser):
    enqueue_for_tenants(push, "a" * 5), start_jobs()
    register_live_worker(names=["push"], now=None)
    assert "limit stopped" not in superuser.get(admin_url("pause", "changelist")).text

    operations.set_limit("crm", at_once=0)

    assert "limit stopped" in superuser.get(admin_url("pause", "changelist")).text


def test_editing_a_schedule_with_an_override_previews_the_times_that_run(superuser):
    schedules.put("report", tick, "0 7 * * *")
    schedules.override("report", "0 9 * * *")
    address = admin_url("schedule", "edit", quote("stored:report"))
    form = initial_form_data(superuser, address) | {"when": "0 8 * * *", "end": "2026-03-03"}

    page = superuser.post(address, form)

    assert [local for _, local, _, _ in page.context["times"]] == ["2026-03-02 09:00", "2026-03-03 09:00"]
    assert "These are the times of the override." in page.text


def test_the_list_of_schedules_shows_times_in_the_zone_that_it_names(superuser, settings):
    settings.TIME_ZONE = "UTC"
    schedules.put("report", tick, "0 7 * * *", tz="Asia/Tokyo")

    text = visible_text(superuser.get(admin_url("schedule", "changelist")).text)

    assert "Times are in UTC" in text
    assert "2026-03-01 22:00" in text
    assert "2026-03-02 07:00" not in text
