"""Runs a handler inside the project's ``AROUND`` hooks. The first hook is the outermost.

A hook can't suppress the handler's exception. An error at a hook's exit replaces the handler's ending, except
where that would repeat work that must not be repeated.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from typing import Any

from asgiref.sync import sync_to_async
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connections

from django_backwave.client import hooks
from django_backwave.client.context import JobContext
from django_backwave.core.error_chains import add_error_note
from django_backwave.core.frozen_errors import real_error
from django_backwave.exceptions import GiveUp, Retry, Snooze
from django_backwave.logs import get_logger
from django_backwave.store.database.on_commit import CallbackContexts, SavedVariables, on_commit_first
from django_backwave.store.database.open_transactions import is_testcase_block
from django_backwave.store.settle.atomic import run_deferred_triggers
from django_backwave.worker.running.errors import unwrap_group

logger = get_logger("worker")

_HOOK_ON_LOOP_NOTE = (
    "Around an async handler, a hook in BACKWAVE['AROUND'] runs on the event loop, where it can't query. "
    "Let the hook return a context manager that is both sync and async, and query in its __aenter__() and "
    '__aexit__() with await. See "A hook that queries" in docs/hooks.md.'
)


def call_with_hooks[T](around: Sequence[hooks.Hook], context: JobContext, function: Callable[[], T]) -> T:
    """Call a function inside the hooks, and return its result."""
    returned: list[T] = []
    raised: BaseException | None = None
    uncommitted: set[str] = set()
    try:
        with ExitStack() as stack:
            try:
                for hook in around:
                    manager = hooks.call_around_hook(hook, context)
                    hooks.require_sync_manager(manager, hook)
                    with hooks.annotate_hook_errors(hook):
                        stack.enter_context(manager)
                returned.append(function())
                if context._task.is_celery:
                    uncommitted = _watch_open_transactions()
            except BaseException as error:
                raised = error
                raise
    except BaseException as error:
        # If a hook's transaction has taken the task's writes with it, there is no success to keep.
        if error is raised or uncommitted or not _dismiss_hook_error(error, raised, context):
            raise
    if raised is not None:
        raise raised
    return returned[0]


def call_with_hooks_in_transaction[T](
    around: Sequence[hooks.Hook],
    context: JobContext,
    function: Callable[[], T],
    *,
    using: str,
    runs_triggers: bool = True,
) -> T:
    """The version of ``call_with_hooks`` for a transaction that commits after the hooks have ended.

    Its deferred triggers and its ``on_commit`` callbacks must still get what the hooks have set.
    """
    callbacks = CallbackContexts(using)

    def call() -> T:
        value = function()
        if runs_triggers:
            run_deferred_triggers(using)
        callbacks.assign_new_callbacks(SavedVariables())
        return value

    value = call_with_hooks(around, context, call)
    callbacks.bind_callbacks()
    return value


async def acall_with_hooks[T](
    around: Sequence[hooks.Hook], context: JobContext, function: Callable[[], Awaitable[T]]
) -> T:
    """The async version of ``call_with_hooks``."""
    returned: list[T] = []
    raised: BaseException | None = None
    has_called_handler = False
    try:
        async with AsyncExitStack() as stack:
            try:
                await _enter_hooks(stack, around, context)
                has_called_handler = True
                returned.append(await function())
            except BaseException as error:
                raised = error
                raise
    except BaseException as error:
        if isinstance(error, SynchronousOnlyOperation) and not (has_called_handler and error is raised):
            add_error_note(error, _HOOK_ON_LOOP_NOTE)
        if error is raised or not _dismiss_hook_error(error, raised, context):
            raise
    if raised is not None:
        raise raised
    return returned[0]


def _dismiss_hook_error(error: BaseException, raised: BaseException | None, context: JobContext) -> bool:
    """Return whether the handler's ending stands although a hook's exit has raised, and if so log that.

    ``raised`` is the handler's exception, or None if it has returned.
    """
    if real_error(error) is raised:
        return True  # the hook has only tried to pass a frozen exception on
    if not _handler_ending_stands(error, raised, context):
        return False
    logger.error(
        "action=hook_failed job=%s name=%s: an AROUND hook raised at its exit; the handler's outcome stands",
        context.job_id,
        context._claimed.name,
        exc_info=error,
    )
    return True


def _handler_ending_stands(error: BaseException, raised: BaseException | None, context: JobContext) -> bool:
    task, hook_error = context._task, unwrap_group(error)
    if isinstance(hook_error, (GiveUp, *task.give_up_on, *task.discard_on)):
        return False  # the hook ends the job on purpose, which repeats nothing
    if raised is None:
        # The hook may have undone a job's work. But Celery has already announced its task's success.
        return task.is_celery
    # After any other error, the next attempt would report a Celery task as lost, although it asked to retry.
    lasting = GiveUp | Retry | Snooze if task.is_celery else GiveUp
    return isinstance(unwrap_group(raised), lasting) and not isinstance(hook_error, Retry | Snooze)


def _watch_open_transactions() -> set[str]:
    """Return the aliases that have a transaction open. Each leaves the set when its transaction commits."""
    aliases: set[str] = set()
    for connection in connections.all(initialized_only=True):
        if connection.atomic_blocks and not is_testcase_block(connection.atomic_blocks[-1]):
            aliases.add(connection.alias)
            on_commit_first(connection, partial(aliases.discard, connection.alias))
    return aliases


async def _enter_hooks(stack: AsyncExitStack, around: Sequence[hooks.Hook], context: JobContext) -> None:
    for hook in around:
        manager = hooks.call_around_hook(hook, context)
        with hooks.annotate_hook_errors(hook):
            if hasattr(manager, "__aenter__"):
                await stack.enter_async_context(manager)
            else:
                stack.enter_context(manager)
    # django-tenants stores the schema on the connection. Queries run on the connection of the slot's thread,
    # so copy the tenant there.
    for connection in connections.all(initialized_only=True):
        if hasattr(connection, "set_tenant") and hasattr(connection, "tenant"):
            former = await _swap_tenant(connection.alias, connection.tenant)
            stack.push_async_callback(_swap_tenant, connection.alias, former)


@sync_to_async
def _swap_tenant(alias: str, tenant: object) -> object:
    connection: Any = connections[alias]
    former = connection.tenant
    connection.set_tenant(tenant)
    return former
