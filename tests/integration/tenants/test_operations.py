"""Searches, erasures and bulk operations reach only the current tenant's jobs."""

from uuid import UUID

import pytest

from django_backwave import JobState, enqueue_many, operations
from django_backwave.amqp import publish
from django_backwave.models import Job, Key
from django_backwave.testing import run_jobs
from tests.docs.code_blocks import DOCS, code_blocks
from tests.integration.tenants import jobs
from tests.integration.tenants.support import as_tenant, call_as_everyone, refreshed
from tests.support.commands import call_backwave_command

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]


def test_find_returns_a_tenants_jobs_and_without_a_tenant_all():
    results = call_as_everyone(jobs.report_tenant.using(tags=["vip"]).enqueue, "ana")
    acme, globex, public = (UUID(each.id) for each in results)
    expected = [[acme], [globex], [acme, globex, public]]

    assert call_as_everyone(operations.find, "ana") == expected
    assert call_as_everyone(operations.find, tag="vip") == expected


def test_find_returns_only_the_tenants_messages():
    own, *_ = call_as_everyone(publish, "users", "joined", {"name": "ana"})

    with as_tenant("acme"):
        assert operations.find("ana") == [UUID(own)]


@pytest.mark.parametrize("are_pruned", [False, True])
def test_the_manuals_erasure_spares_other_tenants_jobs_and_keys(admin_user, are_pruned):
    [code] = [each.code for each in code_blocks(DOCS / "erasure.md") if "def forget" in each.code]
    exec(code, recipe := {})  # noqa: S102
    key = f"welcome:{admin_user.email}"
    _, *others = call_as_everyone(jobs.report_tenant.using(key=key).enqueue, admin_user)
    if are_pruned:
        Job.objects.all().delete()

    with as_tenant("acme"):
        assert recipe["forget"](admin_user, actor="ana") == ({}, set())

    assert {each.key for each in Key.objects.all()} == {"", f"globex/{key}", key}
    assert {str(each.pk) for each in Job.objects.all()} == (
        set() if are_pruned else {each.id for each in others}
    )


@pytest.mark.parametrize("where", [{"queue": "default"}, {"tag": "vip"}, {"sequence": "customer:7"}])
def test_cancel_matching_spares_other_tenants(where):
    results = call_as_everyone(jobs.report_tenant.using(tags=["vip"], sequence="customer:7").enqueue)

    with as_tenant("acme"):
        operations.cancel_matching(**where)

    assert refreshed(results, "state") == [JobState.CANCELLED, JobState.READY, JobState.READY]


@pytest.mark.parametrize(
    ("operation", "state"),
    [(operations.requeue_matching, JobState.READY), (operations.discard_matching, JobState.CANCELLED)],
)
def test_bulk_operation_on_dead_letters_spares_other_tenants(operation, state):
    results = call_as_everyone(jobs.give_up.enqueue)
    run_jobs(raise_errors=False)

    with as_tenant("acme"):
        operation(state=JobState.DEAD_LETTERED)

    assert refreshed(results, "state") == [state, JobState.DEAD_LETTERED, JobState.DEAD_LETTERED]


def test_the_tenant_alone_is_no_condition_for_a_bulk_operation():
    with as_tenant("acme"), pytest.raises(ValueError, match="at least one condition"):
        operations.cancel_matching()


@pytest.mark.slow
def test_batches_continue_past_other_tenants_jobs():
    call_as_everyone(enqueue_many, jobs.report_tenant, [(["ana"], {})] * 1500)

    with as_tenant("acme"):
        assert len(operations.find("ana")) == 1500
        assert operations.cancel_matching(queue="default").counts.total() == 1500


@pytest.mark.parametrize("where", ["--queue=default", "--tag=vip", "--sequence=customer:7"])
def test_backwave_jobs_lists_and_changes_only_the_tenants_jobs(where):
    results = call_as_everyone(jobs.report_tenant.using(tags=["vip"], sequence="customer:7").enqueue)

    with as_tenant("acme"):
        lists = [call_backwave_command("jobs", "list", *filters)[1] for filters in ([], [where])]
        cancelled = call_backwave_command("jobs", "cancel", where, "--noinput")

    assert [[each.id in text for each in results] for text in lists] == [[True, False, False]] * 2
    assert cancelled == (0, "1 job will be cancelled.\ncancelled: 1\n")
    assert refreshed(results, "state") == [JobState.CANCELLED, JobState.READY, JobState.READY]
