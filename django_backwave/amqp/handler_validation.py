"""Rejects message handlers whose body would never run, because a call only makes a coroutine or generator."""

import inspect
import re
from collections.abc import AsyncGenerator, Awaitable, Generator, Iterator
from contextlib import suppress
from functools import partial
from itertools import starmap
from typing import Any

from asgiref.sync import AsyncToSync

from django_backwave.client import registry
from django_backwave.client.payload import short_repr
from django_backwave.exceptions import InvalidJob, InvalidOutput

_REMEDY = (
    "Write a plain function. For a coroutine, call it with asgiref.sync.async_to_sync, which keeps its "
    "queries in the transaction; for slow work, let it enqueue a job."
)

_LAZY_FUNCTION_TESTS = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)

_LAZY_RESULT_TYPES = (Awaitable, Generator, AsyncGenerator, map, filter, starmap)

#: A decorator whose code uses a name that matches this, such as ``asyncio.run`` or ``async_to_sync``, may run
#: a coroutine itself. So an async handler under such a decorator is not rejected.
_COROUTINE_RUNNER_NAME = re.compile("run|sync", re.IGNORECASE)

#: The most layers of decorators that are unwrapped. Without a limit, unwrapping a mock would never end.
_MAX_DECORATOR_DEPTH = 50


def check_plain_function(function: Any, what: str) -> None:
    """Raise InvalidJob unless the function takes one argument, and wraps no coroutine or generator."""
    try:
        with suppress(ValueError):  # the function has no signature, as with async_to_sync
            registry.signature_of(function).bind(None)
    except TypeError:
        raise InvalidJob(
            f"{what} must be a plain function that takes the message, got {short_repr(function)}."
        ) from None
    for layer in _unwrap_decorators(function):
        if isinstance(layer, AsyncToSync):
            return
        if any(is_lazy(layer) for is_lazy in _LAZY_FUNCTION_TESTS):
            raise InvalidJob(
                f"{what} must be a plain function, but {dotted_path(layer)} is a coroutine function or a "
                f"generator, so its body would never run. {_REMEDY}"
            )
        if _may_run_coroutines(layer):
            return


def _unwrap_decorators(function: Any) -> Iterator[Any]:
    for _ in range(_MAX_DECORATOR_DEPTH):
        yield function
        held = list(filter(callable, _closure_values(function)))
        if isinstance(function, partial):
            function = function.func
        elif hasattr(function, "__wrapped__"):
            function = function.__wrapped__
        elif inspect.isfunction(call := inspect.getattr_static(type(function), "__call__", None)):
            function = call
        elif len(held) == 1 and inspect.iscoroutinefunction(held[0]):
            function = held[0]  # a decorator without functools.wraps
        else:
            return


def _may_run_coroutines(layer: Any) -> bool:
    """Guess whether a decorator runs coroutines. A wrong guess is caught when the handler returns."""
    names = layer.__code__.co_names if inspect.isfunction(layer) else ()
    return any(map(_COROUTINE_RUNNER_NAME.search, names)) or any(
        isinstance(each, AsyncToSync) for each in _closure_values(layer)
    )


def _closure_values(function: Any) -> Iterator[Any]:
    for cell in (function.__closure__ or ()) if inspect.isfunction(function) else ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def reject_coroutine_or_generator(returned: Any, handler: Any) -> None:
    """Raise InvalidOutput if a handler has returned a coroutine or a generator, even inside a container."""
    if returned is None:
        return
    parts = returned.values() if isinstance(returned, dict) else returned
    found = parts if isinstance(returned, dict | list | tuple | set) else [returned]
    if lazy := [each for each in found if isinstance(each, _LAZY_RESULT_TYPES)]:
        for each in filter(inspect.iscoroutine, lazy):
            each.close()  # otherwise Python would also warn that it was never awaited
        raise InvalidOutput(
            f"{dotted_path(handler)} returned {type(lazy[0]).__name__!r}, which nobody runs, "
            f"so the message was not applied. {_REMEDY}"
        )


def dotted_path(function: Any) -> str:
    """Return a function's dotted path, as far as it has one."""
    function = function.awaitable if isinstance(function, AsyncToSync) else function
    return f"{getattr(function, '__module__', '')}.{getattr(function, '__qualname__', function)}"
