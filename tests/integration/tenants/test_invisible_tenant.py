"""A worker says so if an async handler can't see its tenant, as under django-multitenant's defaults."""

import pytest

from tests.integration.tenants import classes, jobs
from tests.integration.tenants.support import EVERYONE, WORKER_SETTINGS, call_as_everyone, refreshed
from tests.support.processes import run_command

pytestmark = [
    pytest.mark.process,
    pytest.mark.django_db(transaction=True),
    pytest.mark.extra_on("postgres", "mysql"),
]


@pytest.mark.parametrize("tenants_class", [classes.InThreadLocal, classes.FailingInCoroutines])
def test_coroutine_that_cannot_see_its_tenant_succeeds_and_is_logged_once(tenants_class):
    task = jobs.report_tenant_from_sync_to_async
    results = call_as_everyone(task.enqueue)

    process = run_command(
        "backwave_worker",
        "--drain",
        DJANGO_SETTINGS_MODULE=WORKER_SETTINGS,
        BACKWAVE_TEST_TENANTS=f"{classes.__name__}.{tenants_class.__name__}",
    )

    assert refreshed(results, "return_value") == EVERYONE, str(process)
    [line] = process.lines_with("kind=invisible_tenant")
    assert f"name={task.job_name}:" in line
    assert "sync_to_async()" in line
