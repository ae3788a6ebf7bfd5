"""The test helpers compare keys and sequences as the current tenant has written them."""

import pytest

from django_backwave.testing import assert_enqueued, assert_not_enqueued
from tests.integration.tenants import jobs
from tests.integration.tenants.support import as_tenant

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.parametrize("option", ["key", "sequence"]),
    pytest.mark.repeat_on("postgres", "mysql"),
]


def task_with(option, name):
    return jobs.report_tenant.using(**{option: name})


@pytest.mark.parametrize("name", ["order:7", "acme/order:7"])
def test_tenants_job_matches_with_and_without_the_prefix(option, name):
    with as_tenant("acme"):
        result = task_with(option, "order:7").enqueue()

        assert assert_enqueued(task_with(option, name)).id == result.id
        with pytest.raises(AssertionError, match="none should"):
            assert_not_enqueued(task_with(option, name))
        assert_not_enqueued(task_with(option, "order:8"))


def test_another_tenants_job_with_that_name_does_not_match(option):
    with as_tenant("globex"):
        task_with(option, "order:7").enqueue()

    with as_tenant("acme"):
        assert_not_enqueued(task_with(option, "order:7"))


def test_job_without_a_tenant_still_matches_under_a_tenant(option):
    result = task_with(option, "order:7").enqueue()

    with as_tenant("acme"):
        assert assert_enqueued(task_with(option, "order:7")).id == result.id
