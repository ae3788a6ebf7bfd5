"""Finds the strings that a function's decorators use, such as the one in ``kwargs.pop("tenant")``."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import FunctionType
from typing import Any


def strings_in_wrappers(func: Callable[..., Any]) -> set[str]:
    """Return the strings and parameter names of all wrappers that ``functools.wraps`` has put around it."""
    found: list[object] = []
    while hasattr(func, "__wrapped__"):
        if inspect.isfunction(func):
            found += _values_used_by(func)
        func = func.__wrapped__
    return {each for each in found if type(each) is str}  # ``isinstance`` would evaluate a lazy object


def _values_used_by(wrapper: FunctionType) -> Iterator[object]:
    code = wrapper.__code__
    yield from code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    # Tuples among the constants are not searched, because they also hold the keywords of the wrapper's calls.
    yield from code.co_consts
    yield from (wrapper.__globals__.get(name) for name in code.co_names)
    for cell in wrapper.__closure__ or ():
        with suppress(ValueError):  # the cell is empty
            value = cell.cell_contents
            yield from value if type(value) in (tuple, list, set, frozenset) else [value]
