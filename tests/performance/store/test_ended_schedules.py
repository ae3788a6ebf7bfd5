"""Ended schedules stay in their table, and a worker's poll must not read them all."""

from datetime import date

import pytest

from django_backwave import schedules
from django_backwave.models import Schedule
from tests.features.schedules.handlers import tick
from tests.features.schedules.support import DAY, start_scheduler
from tests.performance.store.support import counting_rows_read

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("clock"), pytest.mark.only_on("sqlite")]

ENDED_SCHEDULES = 500


def test_poll_does_not_scan_ended_schedules_whose_job_is_gone():
    schedules.put("offer", tick, DAY, end=date(2020, 1, 1))
    Schedule.objects.update(job_name="gone")
    row = Schedule.objects.values().get()
    Schedule.objects.bulk_create(
        Schedule(**row | {"id": f"stored:{number}"}) for number in range(ENDED_SCHEDULES)
    )
    poller = start_scheduler()

    with counting_rows_read() as counts:
        poller.poll()

    assert sum(counts) < ENDED_SCHEDULES
