"""`run_jobs_immediately()` with tenants."""

import pytest
from django.db import transaction

from django_backwave.testing import run_jobs_immediately
from tests.integration.tenants import jobs
from tests.integration.tenants.support import active_tenant, as_tenant

pytestmark = pytest.mark.django_db


def test_each_job_runs_for_its_own_tenant_and_the_caller_keeps_its_tenant():
    with run_jobs_immediately() as runs, as_tenant("globex"):
        with transaction.atomic():
            with as_tenant("acme"):
                jobs.report_tenant.enqueue()
            own = jobs.report_tenant.enqueue()

        assert active_tenant() == "globex"

    assert [run.result.output for run in runs] == ["acme", "globex"]
    assert own.output == "globex"
