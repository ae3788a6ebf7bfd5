"""The manual's calls that clear a tenant let a new tenant with its name begin afresh."""

from datetime import timedelta

import pytest

from django_backwave import schedules
from django_backwave.models import Job, Key, Schedule
from django_backwave.testing import run_jobs
from tests.docs.code_blocks import find_code_block
from tests.integration.tenants import jobs
from tests.integration.tenants.conftest import tenant_setting, two_tenants  # noqa: F401
from tests.integration.tenants.support import as_tenant, call_as_everyone, create_tenant

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]


@pytest.fixture
def clear_tenant():
    exec(find_code_block("tenants.md", "def clear_tenant"), recipe := {})  # noqa: S102
    return recipe["clear_tenant"]


def use_key_sequence_and_schedule():
    jobs.send_receipt.enqueue(7)
    jobs.give_up.using(sequence="orders").enqueue()
    schedules.put("report", jobs.report_tenant, timedelta(days=1))
    schedules.run_now("report")


def stored_rows():
    return [set(model.objects.values_list("pk", flat=True)) for model in (Job, Key, Schedule)]


@pytest.mark.parametrize("are_pruned", [False, True])
def test_new_tenant_with_a_cleared_name_runs_its_jobs(clear_tenant, are_pruned):
    call_as_everyone(use_key_sequence_and_schedule)
    run_jobs(raise_errors=False)
    if are_pruned:
        Job.objects.filter(key__endswith="receipt:7").delete()

    assert clear_tenant("acme", actor="ana") == []

    with as_tenant("acme"):
        jobs.send_receipt.enqueue(7)
        jobs.report_tenant.using(sequence="orders").enqueue()
    assert [run.result.output for run in run_jobs()] == ["acme", "acme"]


def test_only_the_tenants_rows_are_deleted_even_beside_similar_names(clear_tenant):
    for name in ("Acme", "acme2"):
        create_tenant(name)
    for name in ("Acme", "acme2", None):
        with as_tenant(name):
            use_key_sequence_and_schedule()
    of_others = stored_rows()
    with as_tenant("acme"):
        use_key_sequence_and_schedule()

    assert clear_tenant("acme", actor="ana") == []

    assert stored_rows() == of_others
