"""The test project with a schema for each tenant."""

import os

from tests.integration.tenants.settings import *  # noqa: F403
from tests.integration.tenants.settings import BACKWAVE, DATABASES, INSTALLED_APPS

INSTALLED_APPS = SHARED_APPS = ["django_tenants", "tests.integration.tenants.schemas", *INSTALLED_APPS]
TENANT_APPS = ["django.contrib.contenttypes", "tests.app"]
TENANT_MODEL = "schemas.Customer"
TENANT_DOMAIN_MODEL = "schemas.Domain"
TENANT_LIMIT_SET_CALLS = True  # then a connection that forgets its search path is noticed

DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
DATABASES["default"]["TEST"] = {"NAME": f"test_backwave_schemas_{os.getpid()}"}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]

BACKWAVE["TENANTS"] = "django_backwave.contrib.django_tenants.Tenants"
