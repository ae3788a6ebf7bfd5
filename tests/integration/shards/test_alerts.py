"""One digest over all shards, whichever of them is away or has workers."""

from contextlib import ExitStack
from datetime import timedelta
from types import ModuleType

import pytest
from django.contrib import admin
from django.contrib.admin.sites import all_sites
from django.urls import include, path

from django_backwave import JobState
from django_backwave.admin.shards import urls
from django_backwave.models import Job
from django_backwave.shards import serving_shard
from tests.alerts.conftest import inbox, mail_file  # noqa: F401
from tests.alerts.worker_support import alert_environment, wait_for_alert_polls
from tests.integration.shards.support import ALIASES, SHARDED
from tests.monitoring.why.support import register_live_worker
from tests.support import processes
from tests.support.factories import ready_job
from tests.support.processes import read_journal

pytestmark = [*SHARDED, pytest.mark.only_on("postgres", "mysql")]

LAST = ALIASES[-1]


def create_quarantined_job(alias, now):
    job = ready_job(using=alias, now=now, queue="default")
    Job.objects.using(alias).filter(pk=job.pk).update(state=JobState.QUARANTINED, finished_at=job.due_at)


@pytest.mark.parametrize("usual", [pytest.param("default", marks=pytest.mark.slow), LAST])
def test_unreachable_shard_is_reported_once_and_its_problems_stay_open(shards, inbox, clock, settings, usual):  # noqa: F811
    settings.BACKWAVE |= {"DATABASE": usual}

    def looks(count, aliases):
        sent = []
        for number in range(count):
            clock.advance(minutes=2)
            for alias in aliases:
                register_live_worker(using=alias, now=clock.now + timedelta(minutes=1))
            with serving_shard(aliases[1 + number]):
                sent += inbox.minutes(is_served=False)
        return sent

    create_quarantined_job(LAST, clock.now)
    [first] = looks(1, ["default", *ALIASES])
    with shards.last_away():
        [away] = looks(3, ["default", *ALIASES[:-1]])
    [back] = looks(2, ["default", *ALIASES])

    assert first.subject.startswith(f"BackWave: Database {LAST}: 1 job")
    assert away.subject.startswith(f"BackWave: Database {LAST}: The database does not answer")
    assert (back.subject, back.text.count("\n- ")) == ("BackWave: 1 thing still needs attention", 2)


def test_a_link_leads_to_the_shards_site(shards, inbox, clock, settings):  # noqa: F811
    before, settings.ROOT_URLCONF = set(all_sites), ModuleType("urls")
    settings.ROOT_URLCONF.urlpatterns = [path("jobs/", include(urls())), path("admin/", admin.site.urls)]
    create_quarantined_job("us", clock.now)
    try:
        [digest] = inbox.minutes()
    finally:
        all_sites.intersection_update(before)

    assert "https://shop.example.com/jobs/us/django_backwave/job/?state=quarantined" in digest.text


@pytest.mark.slow
def test_workers_of_two_shards_send_one_mail_about_a_third(shards, mail_file):  # noqa: F811
    create_quarantined_job("asia", None)
    environment = shards.environment | alert_environment(mail_file, base="tests.integration.shards.settings")
    with ExitStack() as stack:
        for alias in ("eu", "us"):
            stack.enter_context(processes.worker("--shard", alias, **environment))
        wait_for_alert_polls(4)

    assert len([each for each in read_journal(mail_file) if "Database asia: 1 job" in each]) == 1
