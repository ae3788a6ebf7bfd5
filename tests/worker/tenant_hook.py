"""An `AROUND` hook that sets a tenant in every way that a hook can."""

from contextlib import contextmanager
from contextvars import ContextVar

from django.db import connection
from django.utils import timezone, translation

from tests.store.isolation_levels import execute

HOOK = f"{__name__}.act_for_tenant"

tenant = ContextVar("tenant", default="nobody")


@contextmanager
def act_for_tenant(context):
    token = tenant.set("acme")
    with translation.override("de"), timezone.override("Asia/Tokyo"):
        if connection.vendor == "postgresql":
            execute("SELECT set_config('shop.tenant', 'acme', true)")
        yield
        if connection.vendor == "postgresql":
            execute("SELECT set_config('shop.tenant', 'nobody', true)")
    tenant.reset(token)
