"""Gives handlers the context variables that a management command has after the project's startup.

A new thread begins with an empty context. It would lack the script prefix that ``django.setup()`` has set, or
a rounding mode from the settings. Copying the whole context would be wrong too: it has objects that only one
thread or one job may use, such as cache clients and Sentry's scope.
"""

import datetime
import decimal
from collections.abc import Callable, Iterator
from contextvars import Context, copy_context
from enum import Enum
from functools import partial
from pathlib import PurePath
from typing import Self
from uuid import UUID

from django.conf import settings
from django.urls import get_script_prefix, get_urlconf, set_script_prefix, set_urlconf
from django.utils import timezone, translation

type _Setter = Callable[[], object]

_IMMUTABLE = (
    type(None),
    str,
    bytes,
    int,
    float,
    decimal.Decimal,
    datetime.date,
    datetime.time,
    datetime.timedelta,
    datetime.tzinfo,
    Enum,
    PurePath,
    UUID,
    type(datetime.datetime_CAPI),  # a C extension's opaque value, such as that of ``numpy.seterr()``
)

_DECIMAL_OPTIONS = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps")

#: Python's own defaults, which a project may have changed in ``decimal.DefaultContext``.
_STANDARD_DECIMAL_CONTEXT = decimal.Context(
    prec=28,
    rounding=decimal.ROUND_HALF_EVEN,
    Emin=-999_999,
    Emax=999_999,
    capitals=1,
    clamp=0,
    traps=[decimal.InvalidOperation, decimal.DivisionByZero, decimal.Overflow],
)


class StartupContext:
    """A snapshot of the context variables that can safely be set in any other context."""

    def __init__(self, *setters: _Setter) -> None:
        self._setters = setters

    @classmethod
    def capture(cls, *, owns_process: bool) -> Self:
        """Take a snapshot of the current context.

        If ``owns_process`` is false, the caller may be a request or a test, whose tenant or language must not
        reach every job. Only the script prefix and the decimal context are captured then.
        """
        setters = [*_script_prefix_setters(), *_decimal_context_setters()]
        if owns_process:
            setters += [*_django_locals_setters(), *_immutable_variable_setters()]
        return cls(*setters)

    def apply(self) -> None:
        """Set the captured values in the current context."""
        for setter in self._setters:
            setter()

    def copy_for_job(self, base: Context) -> Context:
        """Return a copy of ``base`` with the captured values set. Each job runs in its own copy."""
        context = base.copy()
        if self._setters:
            context.run(self.apply)
        return context


#: The snapshot of the worker, runner or consumer in this process.
current = StartupContext()


def capture_current(*, owns_process: bool) -> None:
    """Set ``current``. Call this after the project's modules are imported, and before any thread starts."""
    global current
    current = StartupContext.capture(owns_process=owns_process)


def _script_prefix_setters() -> Iterator[_Setter]:
    prefix = get_script_prefix()
    if prefix == "/":  # under WSGI, Django sets it only in the threads of requests
        prefix = settings.FORCE_SCRIPT_NAME or "/"
    if prefix != "/":
        yield partial(set_script_prefix, prefix)


def _decimal_context_setters() -> Iterator[_Setter]:
    """Yield a setter for the decimal context, if the project has customised it.

    An option that still has Python's built-in value is taken from ``decimal.DefaultContext`` instead. The
    project may have changed ``DefaultContext`` after this thread's decimal context was created from it.
    """
    chosen = decimal.getcontext().copy()
    for name in _DECIMAL_OPTIONS:
        if getattr(chosen, name) == getattr(_STANDARD_DECIMAL_CONTEXT, name):
            setattr(chosen, name, getattr(decimal.DefaultContext, name))
    if any(getattr(chosen, name) != getattr(decimal.DefaultContext, name) for name in _DECIMAL_OPTIONS):
        yield lambda: decimal.setcontext(chosen.copy())


def _django_locals_setters() -> Iterator[_Setter]:
    if (urlconf := get_urlconf()) is not None:
        yield partial(set_urlconf, urlconf)
    if settings.TIME_ZONE and (zone := timezone.get_current_timezone()) != timezone.get_default_timezone():
        yield partial(timezone.activate, zone)
    if (language := translation.get_language()) and language.lower() != settings.LANGUAGE_CODE.lower():
        yield partial(translation.activate, language)


def _immutable_variable_setters() -> Iterator[_Setter]:
    for variable, value in copy_context().items():
        if _is_immutable(value) and not variable.name.startswith("backwave_"):
            yield partial(variable.set, value)


def _is_immutable(value: object) -> bool:
    if issubclass(type(value), tuple | frozenset):
        return all(map(_is_immutable, value))  # type: ignore[call-overload]
    return issubclass(type(value), _IMMUTABLE)  # ``isinstance`` would evaluate a lazy object
