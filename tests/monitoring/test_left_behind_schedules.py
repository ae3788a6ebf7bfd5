"""A stored schedule that stays in the old database after a change of ``DATABASE`` is reported."""

import io
import re
from contextlib import suppress
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.urls import reverse

from django_backwave import schedules
from django_backwave.models import Schedule
from django_backwave.monitoring import rules
from django_backwave.monitoring.reads.metrics import Metrics
from tests.amqp.support import echo

pytestmark = [pytest.mark.django_db(databases=["default", "other"]), pytest.mark.usefixtures("clock")]

REPORT = "The schedule digest is not in the jobs' database"


def store_digest():
    schedules.put("digest", echo, timedelta(days=7), args=[1])


def move_jobs_database(settings):
    settings.BACKWAVE = {"DATABASE": "other"}


def concerns_in_old_database():
    return list(rules.find_reportable_concerns(Metrics("default"), rules.MONITORED_RULES))


@pytest.mark.parametrize("command", ["backwave_status", "backwave_doctor"])
def test_commands_report_it_before_its_next_time(settings, command):
    store_digest()
    move_jobs_database(settings)

    with suppress(SystemExit):
        call_command(command, stdout=(output := io.StringIO()), stderr=output)

    assert f"default: {REPORT}" in " ".join(output.getvalue().split())


def test_the_overview_shows_it_with_the_remedy(settings, admin_client):
    store_digest()
    move_jobs_database(settings)

    page = admin_client.get(reverse("admin:app_list", args=["django_backwave"]), follow=True).text

    assert "Store it again with schedules.put()" in page


def test_storing_it_again_ends_the_report(settings):
    store_digest()
    move_jobs_database(settings)

    store_digest()

    assert concerns_in_old_database() == []


def test_the_advised_deletion_ends_the_report(settings):
    store_digest()
    move_jobs_database(settings)
    [concern] = concerns_in_old_database()

    exec(re.search(r"Schedule\.objects.*delete\(\)", concern.remedy)[0], {"Schedule": Schedule})  # noqa: S102

    assert concerns_in_old_database() == []


def test_it_is_found_behind_many_that_were_stored_again(settings):
    def store_others():
        for number in range(120):
            schedules.put(f"customer-{number}", echo, timedelta(hours=1), args=[number])

    store_others()
    store_digest()
    move_jobs_database(settings)
    store_others()

    assert [each.subject for each in concerns_in_old_database()] == ["stored:digest"]


def test_a_paused_schedule_is_not_reported(settings):
    store_digest()
    schedules.pause("digest")
    move_jobs_database(settings)

    assert concerns_in_old_database() == []
