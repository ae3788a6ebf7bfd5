"""Runs a handler inside the project's ``AROUND`` hooks. The first hook is the outermost."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from typing import Any

from asgiref.sync import sync_to_async
from django.db import connections

from django_backwave.client import hooks
from django_backwave.client.context import JobContext


def call_with_hooks[T](around: Sequence[hooks.Hook], context: JobContext, function: Callable[[], T]) -> T:
    """Call a function inside the hooks, and return its result. A hook can't suppress its exception."""
    raised: BaseException | None = None
    with ExitStack() as stack:
        try:
            for hook in around:
                manager = hooks.call_around_hook(hook, context)
                hooks.require_sync_manager(manager, hook)
                with hooks.annotate_hook_errors(hook):
                    stack.enter_context(manager)
            return function()
        except BaseException as error:
            raised = error
            raise
    # This is reached only if a hook has swallowed the exception.
    raise raised or AssertionError("nothing was raised, and nothing returned")


async def acall_with_hooks[T](
    around: Sequence[hooks.Hook], context: JobContext, function: Callable[[], Awaitable[T]]
) -> T:
    """The async version of ``call_with_hooks``."""
    raised: BaseException | None = None
    async with AsyncExitStack() as stack:
        try:
            for hook in around:
                manager = hooks.call_around_hook(hook, context)
                with hooks.annotate_hook_errors(hook):
                    if hasattr(manager, "__aenter__"):
                        await stack.enter_async_context(manager)
                    else:
                        stack.enter_context(manager)
            # django-tenants stores the schema on the connection. Queries run on the connection of the slot's
            # thread, so copy the tenant there.
            for connection in connections.all(initialized_only=True):
                if hasattr(connection, "set_tenant") and hasattr(connection, "tenant"):
                    former = await _swap_tenant(connection.alias, connection.tenant)
                    stack.push_async_callback(_swap_tenant, connection.alias, former)
            return await function()
        except BaseException as error:
            raised = error
            raise
    raise raised or AssertionError("nothing was raised, and nothing returned")


@sync_to_async
def _swap_tenant(alias: str, tenant: object) -> object:
    connection: Any = connections[alias]
    former = connection.tenant
    connection.set_tenant(tenant)
    return former
