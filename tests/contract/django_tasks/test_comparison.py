"""A task gives the same result under Django's `ImmediateBackend` and ours, or the manual says why not."""

import asyncio
import sys
from collections import OrderedDict, namedtuple
from collections.abc import Callable
from datetime import date
from decimal import Decimal
from enum import IntEnum, StrEnum
from functools import wraps
from typing import Any, NamedTuple
from uuid import UUID

import pytest
from django.tasks import task
from django.tasks.exceptions import InvalidTask
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy

from django_backwave.testing import run_jobs
from tests.docs.code_blocks import DOCS

OURS = "django_backwave.BackWaveBackend"
IMMEDIATE = "django.tasks.backends.immediate.ImmediateBackend"
LISTED_DIFFERENCES = (DOCS / "django-tasks-db.md").read_text().partition("## What else differs")[2]

Point = namedtuple("Point", "x y")
Size = IntEnum("Size", "SMALL LARGE")
Colour = StrEnum("Colour", "RED")


def echo(*args, **kwargs):
    return [args, kwargs]


async def echo_async(*args, **kwargs):
    await asyncio.sleep(0)
    return [args, kwargs]


def add(a, b=0):
    return a + b


def return_output(name):
    return OUTPUTS[name]


def raise_error(name):
    raise ERRORS[name]


def exit_with(status):
    sys.exit(status)


def describe_context(context):
    result = context.task_result
    return [context.attempt, result.status, result.attempts, result.args, result.started_at is not None]


def taking_execution_id(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return [kwargs.pop("execution_id", None), function(*args, **kwargs)]

    return wrapper


@taking_execution_id
def add_once(a, b=0):
    return a + b


class OutOfStock(Exception):
    pass


JSON_VALUES = {
    "none": None,
    "booleans": [True, False],
    "integers": [0, -1, 2**70],
    "floats": [1.0, 0.1, -2.5e-30],
    "text": ["", "Zoë 🎉", "a\nb", "'; --"],
    "nested": {"a": [{"b": [[], {}]}]},
    "tuple": (1, (2, 3)),
    "named tuple": Point(1, 2),
    "range": range(3),
    "ordered dict": OrderedDict(b=1, a=2),
    "bytes": "Zoë".encode(),
    "bytes as a key": {b"a": 1},
    "enums": [Size.LARGE, Colour.RED],
    "enum as a key": {Colour.RED: 1},
    "safe string": mark_safe("<b>"),
    "dict like a type tag": {"$date": "2026-03-01"},
    "30 KB": "x" * 30_000,
}
NUMBER_KEYS = {"integer key": {7: 3}, "other keys": {None: 1, True: 2, 1.5: 3, Size.LARGE: 4}}
STRINGIFIED_VALUES = {"date": date(2026, 3, 1), "decimal": Decimal("1.5"), "uuid": UUID(int=1)}
UNSUPPORTED_VALUES = {"set": {1}, "object": object(), "tuple as a key": {(1, 2): 3}}
REFUSED_ARGUMENTS = {"binary": b"\xff", "lazy string": gettext_lazy("Yes"), "date as a key": {date.min: 1}}
UNSTORABLE_VALUES = {"nan": float("nan"), "infinity": float("inf"), "nul": "a\0", "surrogate": "\ud800"}
OUTPUTS = JSON_VALUES | NUMBER_KEYS | STRINGIFIED_VALUES | UNSUPPORTED_VALUES | {"2 MB": "x" * 2_000_000}
ERRORS = {"builtin": KeyError("sku"), "own": OutOfStock(7), "group": ExceptionGroup("two", [OSError()])}


class Case(NamedTuple):
    """An enqueue. `difference` is the manual's text about it, if the two backends disagree."""

    function: Callable[..., Any]
    args: tuple[Any, ...] = ()
    kwargs: dict[str, Any] | None = None
    difference: str | None = None
    decorator: dict[str, Any] | None = None
    using: dict[str, Any] | None = None


def argument_cases(values, difference=None):
    return {
        f"argument: {name}": Case(echo, (value,), {"value": value}, difference)
        for name, value in values.items()
    }


def output_cases(names, difference=None):
    return {f"output: {name}": Case(return_output, (name,), difference=difference) for name in names}


MISFIT = "Arguments that don't fit the function fail the enqueue"
CASES = {
    **argument_cases(JSON_VALUES | STRINGIFIED_VALUES | UNSUPPORTED_VALUES | REFUSED_ARGUMENTS),
    **argument_cases(NUMBER_KEYS, "Dict keys become strings in arguments and outputs"),
    **argument_cases({"colliding keys": {7: 3, "7": 4}}, "Dict keys that would become the same string"),
    **argument_cases(
        UNSTORABLE_VALUES, "NaN, infinity, a NUL character or a lone surrogate fail the enqueue"
    ),
    **argument_cases({"300 KB": "x" * 300_000}, "Arguments above [`MAX_PAYLOAD`]"),
    **output_cases(JSON_VALUES),
    **output_cases(NUMBER_KEYS, "Dict keys become strings in arguments and outputs"),
    **output_cases(STRINGIFIED_VALUES, "An output may have dates, Decimals and UUIDs"),
    **output_cases(UNSUPPORTED_VALUES, "An output that is not JSON fails the task with `InvalidOutput`"),
    **output_cases(["2 MB"], "An output above [`MAX_OUTPUT`]"),
    **{f"error: {name}": Case(raise_error, (name,)) for name in ERRORS},
    "exit with 1": Case(exit_with, (1,)),
    "exit with 0": Case(exit_with, (0,), difference="`sys.exit(0)` is a success here"),
    "async": Case(echo_async, (1,), {"a": 2}),
    "context": Case(describe_context, decorator={"takes_context": True}),
    "default argument": Case(add, (1,)),
    "missing argument": Case(add, difference=MISFIT),
    "unknown keyword": Case(add, (1,), {"c": 2}, MISFIT),
    "decorator's keyword": Case(add_once, (1,), {"execution_id": "x"}),
    "decorator without its keyword": Case(add_once, (1, 2)),
    "unknown keyword under a decorator": Case(add_once, (1,), {"c": 2}, MISFIT),
    "options of the decorator": Case(add, (1,), decorator={"priority": -100, "queue_name": "mail"}),
    "options of using": Case(add, (1,), using={"priority": 100, "queue_name": "mail"}),
    "priority too high": Case(add, (1,), using={"priority": 101}),
    "unknown queue": Case(add, (1,), using={"queue_name": "nowhere"}),
    "task of a second alias": Case(add, (1,), decorator={"backend": "second"}),
    "sent to a second alias": Case(add, (1,), using={"backend": "second"}),
}


@pytest.fixture
def observe(settings, db, received_signals):
    """Return a function that runs a case under a backend, and returns all that a caller can see of it."""

    def observe(backend_path, case, max_attempts=1):
        entry = {"BACKEND": backend_path, "QUEUES": ["default", "mail"]}
        settings.TASKS = dict.fromkeys(
            ("default", "second"), entry | {"OPTIONS": {"max_attempts": max_attempts}}
        )
        received_signals.clear()
        try:
            defined = task(**case.decorator or {})(case.function)
            result = defined.using(**case.using or {}).enqueue(*case.args, **case.kwargs or {})
        except TypeError, ValueError, InvalidTask:
            return {"status": "refused"}
        if backend_path == OURS:
            run_jobs(raise_errors=False)
            result = defined.get_result(result.id)
        return describe_result(result) | {
            "signals": [(name, status) for name, _, status, _ in received_signals]
        }

    return observe


def describe_result(result):
    times = [result.enqueued_at, result.started_at, result.last_attempted_at, result.finished_at]
    return {
        "status": result.status,
        "return_value": result.return_value if result.status == "SUCCESSFUL" else None,
        "errors": [error.exception_class for error in result.errors],
        "arguments": (result.args, result.kwargs),
        "attempts": (result.attempts, len(result.worker_ids)),
        "has_times": [each is not None for each in times],
        "task": (
            result.task.module_path,
            result.task.priority,
            result.task.queue_name,
            result.task.run_after,
        ),
        "backend": result.backend,
    }


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_result_equals_djangos_or_the_manual_lists_the_difference(observe, case):
    ours, djangos = observe(OURS, case), observe(IMMEDIATE, case)

    if case.difference is None:
        assert ours == djangos
    else:
        assert ours != djangos
        assert case.difference in LISTED_DIFFERENCES


def test_failed_task_is_ready_again_as_the_manual_says(observe):
    statuses = [observe(each, CASES["error: own"], max_attempts=2)["status"] for each in (OURS, IMMEDIATE)]

    assert statuses == ["READY", "FAILED"]
    assert "is retried, and has the status `READY` meanwhile" in LISTED_DIFFERENCES
