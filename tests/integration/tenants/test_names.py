"""Equal keys, sequences and other names of two tenants never meet."""

import pytest
from django.db import transaction
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from django_backwave import JobState, first_time, operations, schedules, send_event
from django_backwave.base import tenants
from django_backwave.exceptions import DuplicateKey, InvalidJob
from django_backwave.testing import run_jobs
from tests.integration.tenants import jobs
from tests.integration.tenants.support import (
    EVERYONE,
    HAS_SCHEMAS,
    active_tenant,
    as_tenant,
    call_as_everyone,
    create_tenant,
    refreshed,
)

pytestmark = [pytest.mark.django_db, pytest.mark.repeat_on("postgres", "mysql")]


def test_key_prevents_duplicates_only_within_its_tenant():
    first = call_as_everyone(jobs.send_receipt.enqueue, 7)
    repeated = call_as_everyone(jobs.send_receipt.enqueue, 7)

    assert [each.key for each in first] == ["acme/receipt:7", "globex/receipt:7", "receipt:7"]
    assert [each.id for each in repeated] == [each.id for each in first]


def test_debounce_replaces_only_its_tenants_job():
    call_as_everyone(jobs.debounced_echo.enqueue, "old")
    call_as_everyone(lambda: jobs.debounced_echo.enqueue(active_tenant()))

    assert [run.result.output for run in run_jobs()] == EVERYONE


@pytest.mark.parametrize("target", [{"key": "order:7"}, {"key": "acme/order:7"}, {"for_call": {"number": 7}}])
def test_event_by_key_reaches_only_its_tenants_job(target):
    results = call_as_everyone(jobs.wait_for_approval.enqueue, 7)

    with as_tenant("acme"):
        assert send_event(jobs.wait_for_approval, "approved", "yes", **target)
        assert not send_event(jobs.wait_for_approval, "approved", "yes", key="globex/order:7")
    run_jobs()

    assert refreshed(results, "output") == ["yes", None, None]


def test_dead_letter_blocks_only_its_tenants_sequence():
    with as_tenant("acme"):
        jobs.give_up.using(sequence="customer:7").enqueue()
    results = call_as_everyone(jobs.report_tenant.using(sequence="customer:7").enqueue)

    run_jobs(raise_errors=False)

    assert refreshed(results, "state") == [JobState.WAITING, JobState.SUCCEEDED, JobState.SUCCEEDED]


def test_equal_webhook_ids_are_new_for_each_tenant():
    with transaction.atomic():
        assert all(call_as_everyone(first_time, "stripe", 1))
        assert not any(call_as_everyone(first_time, "stripe", 1))


def test_key_that_the_prefix_makes_too_long_is_refused():
    with as_tenant("acme"), pytest.raises(InvalidJob, match="got 260: 'acme/x"):
        jobs.report_tenant.using(key="x" * 255).enqueue()


SIMILAR_NAMES = ["ACME", "acm", "acme ", " acme", "acm_", "%", "äcme", "schedule:stored:acme", "code:x"]


# django-tenants refuses a schema with a slash in its name.
@pytest.mark.parametrize("name", SIMILAR_NAMES if HAS_SCHEMAS else [*SIMILAR_NAMES, "acme/eu"])
def test_tenant_with_a_similar_name_or_a_wildcard_reaches_only_its_own_jobs(name):
    create_tenant(name)
    with as_tenant("acme"):
        schedules.put("report", jobs.report_tenant, "0 3 * * *", args=["ana"])
        others = [jobs.report_tenant.using(key=key).enqueue("ana") for key in ("report", "eu/report")]
        others.append(schedules.run_now("report"))

    with as_tenant(name):
        assert schedules.put("report", jobs.report_tenant, "0 3 * * *", args=["ana"])
        own = [jobs.report_tenant.using(key="report").enqueue("ana"), schedules.run_now("report")]
        assert set(map(str, operations.find("ana"))) == {each.id for each in own}
        operations.cancel_matching(queue="default")

    assert refreshed(own, "state") == [JobState.CANCELLED] * 2
    assert refreshed(others, "state") == [JobState.READY] * 3


@settings(suppress_health_check=list(HealthCheck))
@given(
    st.lists(
        st.lists(st.sampled_from(["a", "/", "%", "2F", "25", ":"]), min_size=1, max_size=3).map("".join),
        min_size=2,
        unique=True,
    )
)
def test_no_tenants_prefix_begins_that_of_another(names):
    prefixes = []
    for name in names:
        with tenants.assumed(name):
            prefixes.append(tenants.current_prefix())

    for prefix in prefixes:
        assert [each for each in prefixes if each.startswith(prefix)] == [prefix]


@pytest.mark.parametrize("task", [jobs.send_receipt, jobs.debounced_echo])
def test_code_without_a_tenant_is_refused_a_tenants_key(task):
    with as_tenant("acme"):
        own = task.enqueue(7)

    with pytest.raises(DuplicateKey, match="Enqueue while that tenant is current") as raised:
        task.using(key=own.key).enqueue(8)

    assert raised.value.result is None
    assert refreshed([own], "args") == [[7]]


def test_key_that_begins_like_a_tenants_is_free_until_the_tenant_uses_it():
    task = jobs.send_receipt.using(key="acme/receipt:7")

    assert task.enqueue(7).id == task.enqueue(7).id


@pytest.mark.usefixtures("without_prefixes")
class TestWithoutPrefixes:
    def test_code_without_a_tenant_gets_the_tenants_job(self):
        with as_tenant("acme"):
            own = jobs.send_receipt.enqueue(7)

        assert jobs.send_receipt.enqueue(7).id == own.id

    def test_key_from_before_the_setting_still_finds_its_job(self):
        earlier = jobs.wait_for_approval.enqueue(7)

        with as_tenant("acme"):
            assert jobs.wait_for_approval.enqueue(7).id == earlier.id
            assert send_event(jobs.wait_for_approval, "approved", key="order:7")

    @pytest.mark.parametrize("task", [jobs.send_receipt, jobs.debounced_echo])
    def test_key_of_another_tenant_is_refused_without_showing_its_job(self, task):
        with as_tenant("acme"):
            assert task.enqueue(7).id == task.enqueue(7).id

        with as_tenant("globex"), pytest.raises(DuplicateKey, match="another tenant") as raised:
            task.enqueue(7)

        assert raised.value.result is None

    def test_event_does_not_reach_another_tenants_job(self):
        with as_tenant("acme"):
            jobs.wait_for_approval.enqueue(7)

        with as_tenant("globex"):
            assert not send_event(jobs.wait_for_approval, "approved", key="order:7")
