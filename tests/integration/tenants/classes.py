"""Classes for `TENANTS`, with each place in which projects keep their current tenant."""

import asyncio
import threading
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from asgiref.local import Local
from django.db import connection

from django_backwave import GiveUp

_tenant = ContextVar("tenant", default=None)


class InContextVariable:
    def __init__(self):
        self.deleted = set()

    def current(self):
        return _tenant.get()

    @contextmanager
    def activate(self, name):
        with connection.cursor() as cursor:  # most projects load the tenant's row
            cursor.execute("SELECT 1")
        if name in self.deleted:
            raise GiveUp(f"The tenant {name!r} doesn't exist.")
        token = _tenant.set(name)
        try:
            yield
        finally:
            _tenant.reset(token)


class InThreadLocal:
    state = threading.local()

    def current(self):
        return getattr(self.state, "tenant", None)

    @contextmanager
    def activate(self, name):
        former, self.state.tenant = self.current(), name
        try:
            yield
        finally:
            self.state.tenant = former


class FailingInCoroutines(InThreadLocal):
    """Its `current()` raises in a thread that runs an event loop."""

    def current(self):
        with suppress(RuntimeError):
            asyncio.get_running_loop()
            raise LookupError("no tenant here")
        return super().current()


class InAsgirefLocal(InThreadLocal):
    state = Local()
