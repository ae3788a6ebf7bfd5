"""Tells whether a handler's decorators may pass an argument on at another position."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from django_backwave.client import registry

if TYPE_CHECKING:
    from django_backwave.client.jobs import BackWaveTask

#: The packages whose decorators are known to forward a call's arguments unchanged.
_FORWARDING_PACKAGES = ("contextlib", "sentry_sdk")


def may_decorator_move_arguments(
    task: BackWaveTask, parameters: Collection[str], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> bool:
    """Whether a positional argument may reach one of these parameters at another position than its own."""
    unnamed = {*parameters} - kwargs.keys()
    function: Any = task.func
    decorators = []
    while hasattr(function, "__wrapped__"):
        package = getattr(function, "__globals__", {}).get("__name__", "").partition(".")[0]
        if package not in _FORWARDING_PACKAGES:
            decorators.append(function)
        function = function.__wrapped__
    if not decorators or not unnamed:
        return False
    names = _positional_names(function)
    if any(own != names[: len(own)] for own in map(_positional_names, decorators)):
        return True
    try:
        filled = registry.signature(task).bind(*args, **kwargs).arguments
    except TypeError:
        return True
    # An argument that the decorator adds would push the others into the parameters that seem to be left out.
    return any(name in unnamed and name not in filled for name in names)


def _positional_names(function: Any) -> tuple[str, ...]:
    code = getattr(function, "__code__", None)
    return code.co_varnames[: code.co_argcount] if code else ()
