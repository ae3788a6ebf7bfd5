"""Gives the project two tenants."""

import pytest

from django_backwave.base import tenants
from tests.integration.tenants import jobs
from tests.integration.tenants.support import HAS_SCHEMAS, create_tenant


@pytest.fixture
def tenant_setting():
    if HAS_SCHEMAS:
        return {"TENANTS": "django_backwave.contrib.django_tenants.Tenants"}
    return {"TENANTS": "tests.integration.tenants.classes.InContextVariable"}


@pytest.fixture(autouse=True)
def two_tenants(db, settings, tenant_setting):
    settings.BACKWAVE = tenant_setting
    jobs.seen.clear()
    create_tenant("acme")
    create_tenant("globex")


@pytest.fixture
def without_prefixes(two_tenants):
    tenants.configured().prefix_names = False
