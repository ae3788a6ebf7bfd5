"""Binds a handler to the arguments in its job's payload."""

from collections.abc import Callable
from typing import Any
from uuid import UUID

from asgiref.sync import sync_to_async
from django.apps import apps

from django_backwave import mistakes
from django_backwave.client import lanes, registry
from django_backwave.client.arguments.annotated import as_annotated, reads_rows, renamed, shapes_of
from django_backwave.client.arguments.reading import Arguments
from django_backwave.client.arguments.tags import Call, call_in
from django_backwave.client.jobs import BackWaveTask
from django_backwave.exceptions import InvalidArguments
from django_backwave.worker.running.frames import Bound


def arguments_of(task: BackWaveTask, payload: str) -> Call | Arguments | str:
    """Return a job's arguments, or why they don't fit its handler. It makes no query."""
    try:
        call = call_in(payload)
    except (ValueError, RecursionError) as error:
        return f"the payload is not of the form this version reads: {error}"
    misfit = registry.binds(task, call.args, call.kwargs)
    if misfit is not None and (other := renamed(task, call)) != call:
        call, misfit = other, registry.binds(task, other.args, other.kwargs) and misfit
    if misfit is None:
        try:
            call = as_annotated(task, call)
            return _rebuilt(task, call) if call.typed else call
        except (InvalidArguments, RecursionError) as error:
            misfit = str(error)
    return f"the arguments do not fit {task.module_path}: {misfit}"


def _rebuilt(task: BackWaveTask, call: Call) -> Call | Arguments:
    arguments = Arguments(task, call)
    if arguments.references and (task.limit or task.turns):  # two web processes may each see one kind
        lanes.warn_if_shared(task, arguments.unread.args, arguments.unread.kwargs, tell=mistakes.log)
    return arguments if arguments.references else arguments.unread


def bound(
    task: BackWaveTask, first: tuple[Any, ...], arguments: Call | Arguments, *, on_loop: bool
) -> Callable[[], Any]:
    """Return the handler with its arguments, after those in ``first``.

    Rows are read when it is called: inside the hooks, which may choose a tenant, and an atomic transaction.
    """
    if isinstance(arguments, Call):
        return Bound(task.func, *first, *arguments.args, **arguments.kwargs)
    return Bound(_acall if on_loop else _call, task.func, first, arguments)


def explain(error: BaseException, task: BackWaveTask, payload: str) -> None:
    """Add a note to the error of a handler that has taken a stored primary key for an instance."""
    if type(error) is not AttributeError or task.json_only or not isinstance(error.obj, int | str | UUID):
        return
    if (
        reads_rows(task)
        and isinstance(call := arguments_of(task, payload), Call)
        and (models := [each.__name__ for each in apps.get_models() if hasattr(each, error.name or "")])
    ):
        given = dict(zip(registry.parameters(task), call.args, strict=False)) | call.kwargs
        for name in given.keys() - shapes_of(task).keys():
            if given[name] == error.obj:
                error.add_note(
                    f"If {name} is a primary key from before the job took an instance, annotate it with its "
                    f"model, as in `{name}: {models[0] if len(models) == 1 else 'Order'}`. The worker then "
                    "reads the row."
                )


def _call(handler: Callable[..., Any], first: tuple[Any, ...], arguments: Arguments) -> Any:
    call = arguments.read()
    return handler(*first, *call.args, **call.kwargs)


async def _acall(handler: Callable[..., Any], first: tuple[Any, ...], arguments: Arguments) -> Any:
    call = await sync_to_async(arguments.read)()
    return await handler(*first, *call.args, **call.kwargs)
