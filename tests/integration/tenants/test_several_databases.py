"""The tenant goes through the outbox, and into shards."""

from uuid import UUID

import pytest

from django_backwave import on_shard, operations
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.docs.code_blocks import find_code_block
from tests.integration.shards.conftest import module_shards, shards  # noqa: F401
from tests.integration.shards.support import SHARDED
from tests.integration.tenants import jobs
from tests.integration.tenants.support import EVERYONE, as_tenant, call_as_everyone

pytestmark = [*SHARDED]


@pytest.fixture(autouse=True)
def in_shard(two_tenants, shards, settings, tenant_setting):  # noqa: F811
    settings.BACKWAVE = settings.BACKWAVE | tenant_setting
    with on_shard("eu"):
        yield


@pytest.mark.parametrize("outbox", [None, "us"])
def test_equal_keys_in_one_shard_run_for_their_tenants(outbox):
    call_as_everyone(jobs.send_receipt.using(outbox=outbox, database="eu").enqueue, 7)

    run_jobs(database="us")

    assert [run.result.output for run in run_jobs(database="eu")] == EVERYONE


def test_erasure_spares_other_tenants_jobs_in_the_outbox():
    results = call_as_everyone(jobs.report_tenant.using(outbox="us", database="eu").enqueue, "ana")

    with as_tenant("acme"):
        assert operations.find("ana") == [UUID(results[0].id)]
        operations.delete([each.id for each in results], cancel=True)
    run_jobs(database="us")

    assert [run.result.output for run in run_jobs(database="eu")] == ["globex", None]


def test_manuals_clear_tenant_deletes_an_undelivered_job_in_an_outbox():
    exec(find_code_block("tenants.md", "def clear_tenant"), recipe := {})  # noqa: S102
    with as_tenant("acme"):
        jobs.report_tenant.using(outbox="us", database="eu").enqueue()

    assert recipe["clear_tenant"]("acme", actor="ana", outboxes=["us"]) == []

    assert not Job.objects.using("us").exists()
