"""Recovers exceptions that are frozen dataclasses, which ``contextlib`` replaces by another error.

A context manager made with ``@contextmanager`` assigns to the ``__traceback__`` of each exception that passes
through it. For a frozen one that assignment raises. Django's and the project's context managers do this too,
so the real exception is recovered wherever we decide by it, or hand it back to a handler.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import FrozenInstanceError, is_dataclass
from functools import partial, wraps
from operator import is_
from types import TracebackType
from typing import Any, cast


def real_error[E: BaseException](error: E) -> E:
    """Return the frozen exception that an error has replaced, or else the error itself.

    For an exception group with such a member, return a copy that has the frozen exception instead.
    """
    if isinstance(error, BaseExceptionGroup):
        members = [real_error(each) for each in error.exceptions]
        if all(map(is_, members, error.exceptions, strict=True)):
            return error
        return cast(E, error.derive(members).with_traceback(error.__traceback__))
    # With ``slots=True``, the assignment fails in the dataclass's call of ``super()``.
    refusals = {FrozenInstanceError: "cannot assign to field '__", TypeError: "super(type, obj)"}
    start = refusals.get(type(error))
    if start is not None and is_dataclass(replaced := error.__context__) and str(error).startswith(start):
        return cast(E, replaced)
    return error


def frozen_safe_contextmanager[**P, T](
    function: Callable[P, Iterator[T]],
) -> Callable[P, AbstractContextManager[T]]:
    """Like ``@contextmanager``, but a frozen exception leaves the block unchanged."""
    make_manager = contextmanager(function)

    @wraps(function)
    def make_safe_manager(*args: P.args, **kwargs: P.kwargs) -> AbstractContextManager[T]:
        return _FrozenSafeManager(partial(make_manager, *args, **kwargs))

    return make_safe_manager


class _FrozenSafeManager[T](AbstractContextManager[T]):
    def __init__(self, make_manager: Callable[[], AbstractContextManager[T]]) -> None:
        self._make_manager, self._manager = make_manager, make_manager()

    def __enter__(self) -> T:
        return self._manager.__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        try:
            return self._manager.__exit__(kind, error, traceback)
        except (FrozenInstanceError, TypeError) as raised:
            if real_error(raised) is not error:
                raise
            return False

    def __call__(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Decorate a function, as the managers of ``contextlib`` can."""

        @wraps(function)
        def call_in_block(*args: Any, **kwargs: Any) -> Any:
            with _FrozenSafeManager(self._make_manager):
                return function(*args, **kwargs)

        return call_in_block
