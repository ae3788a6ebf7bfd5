"""An async handler doesn't start if it can't see its tenant, as under django-multitenant's defaults."""

import pytest
from django.db.models import F

from django_backwave import JobState
from django_backwave.models import Job
from tests.integration.tenants import classes, jobs
from tests.integration.tenants.support import EVERYONE, WORKER_SETTINGS, call_as_everyone, refreshed
from tests.support.processes import run_command

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True)]


def drain(tenants_class):
    return run_command(
        "backwave_worker",
        "--drain",
        DJANGO_SETTINGS_MODULE=WORKER_SETTINGS,
        BACKWAVE_TEST_TENANTS=f"{classes.__name__}.{tenants_class.__name__}",
    )


@pytest.mark.parametrize("tenants_class", [classes.InThreadLocal, classes.FailingInCoroutines])
def test_coroutine_that_cannot_see_its_tenant_waits_for_the_repair(tenants_class):
    results = call_as_everyone(jobs.report_tenant_from_sync_to_async.enqueue)

    process = drain(tenants_class)

    assert refreshed(results, "state") == [JobState.READY, JobState.READY, JobState.SUCCEEDED], str(process)
    assert set(Job.objects.values_list("failures", flat=True)) == {0}
    assert process.lines_with("can't see its tenant")
    assert process.lines_with("TENANT_USE_ASGIREF")

    Job.objects.filter(state=JobState.READY).update(due_at=F("enqueued_at"))
    process = drain(classes.InAsgirefLocal)

    assert refreshed(results, "return_value") == EVERYONE, str(process)
