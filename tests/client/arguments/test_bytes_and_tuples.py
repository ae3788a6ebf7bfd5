"""A parameter gets the bytes or tuple that it is annotated with, and its call is stored as plain JSON."""

from datetime import timedelta
from importlib import import_module

import pytest

from django_backwave import Limit, job, operations, schedules
from django_backwave.exceptions import InvalidArguments
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.integration.personal_data.conftest import own_registry, write_module  # noqa: F401

pytestmark = pytest.mark.django_db

HEADER = """
from collections import namedtuple
from decimal import Decimal
from enum import StrEnum
from functools import wraps
from typing import TYPE_CHECKING, Annotated, Any, Iterable, Literal, NamedTuple, NewType, Tuple, TypedDict
from django_backwave import Secret, job
from django.tasks import task
from tests.app.models import Account
if TYPE_CHECKING:
    from collections.abc import Sequence
    from shop import Unknown

class Status(StrEnum):
    OPEN = "open"

class Point(NamedTuple):
    x: int
    y: int = 0

class Size(NamedTuple):
    width: int
    height: int

class Parcel(NamedTuple):
    label: bytes
    status: Status
    at: Point
    price: Decimal

class Upload(TypedDict):
    name: str
    body: bytes

Plain = namedtuple("Plain", "a b")
Body = NewType("Body", bytes)
type Pair[T] = tuple[T, T]
type Tree = bytes | tuple[Tree, ...]

def forwarding(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

def with_client(function):
    return wraps(function)(lambda *args, **kwargs: function("client", *args, **kwargs))
"""

#: An annotation, and a value that comes back unchanged.
KEPT = [
    ("bytes", "'grün'.encode()"),
    ("bytes", "b''"),
    ("bytes | None", "b'a'"),
    ("bytes | None", "None"),
    ("Annotated[Body, 'help']", "b'a'"),
    ("tuple", "(1, [2], 'a')"),
    ("Tuple", "()"),
    ("tuple[str, bytes]", "('a', b'b')"),
    ("tuple[bytes, ...]", "(b'a', b'b', b'c')"),
    ("tuple[int, int]", "(1, 2, 3)"),
    ("tuple[str] | tuple[bytes, bytes]", "(b'a', b'b')"),
    ("Point", "Point(1, 2)"),
    ("Plain", "Plain(1, [2])"),
    ("Parcel", "Parcel(b'a', Status.OPEN, Point(1), Decimal('9.90'))"),
    ("Parcel | Point", "Point(1, 2)"),
    ("list[Point]", "[Point(1), Point(2)]"),
    ("Iterable[tuple[Status, bytes]]", "[(Status.OPEN, b'a')]"),
    ("'Sequence[bytes]'", "[b'a']"),
    ("dict[str, list[Pair[bytes]]]", "{'a': [(b'b', b'c')]}"),
    ("Upload", "{'name': 'a', 'body': b'b'}"),
    ("Tree", "(b'a', ((b'b',), ()))"),
    ("tuple[Secret, bytes]", "(Secret('hunter2'), b'a')"),
    ("tuple[Account, Decimal]", "(Account.objects.get_or_create(cents=1)[0], Decimal(2))"),
    ("bytes | Literal['none']", "'none'"),
]

#: An annotation, a value, and what the handler gets.
CHANGED = [
    ("str", "b'a'", "'a'"),
    ("list", "(1, (2,))", "[1, [2]]"),
    ("Any", "Point(1, 2)", "[1, 2]"),
    ("str | bytes", "b'a'", "'a'"),
    ("list[int] | tuple[int, ...]", "(1,)", "[1]"),
    ("list | list[bytes]", "[b'a']", "['a']"),
    ("'Sequence[int] | Point'", "Point(1, 2)", "[1, 2]"),
    ("'Unknown | tuple'", "(1,)", "[1]"),
    ("Point | Size", "Size(1, 2)", "(1, 2)"),
    ("Point", "[1]", "Point(1, 0)"),
    ("Point", "[1, 2, 3]", "[1, 2, 3]"),
    ("bytes", "bytearray(b'\\xff')", "b'\\xff'"),
]


@pytest.fixture
def define(write_module):  # noqa: F811
    """A function that defines a handler which returns its arguments' repr, and returns its module."""

    def define(parameters, *, decorators="@job", future=""):
        handler = f"{decorators}\ndef handler({parameters}):\n    return repr(list(locals().values()))\n"
        return import_module(write_module(future + HEADER + handler))

    return define


def received(module, call):
    eval(f"handler.enqueue({call})", vars(module))  # noqa: S307
    [run] = run_jobs()
    return run.result.output


def as_received(module, arguments):
    return repr(eval(f"[{arguments}]", vars(module)))  # noqa: S307


@pytest.mark.parametrize("future", ["", "from __future__ import annotations"])
@pytest.mark.parametrize(("annotation", "value"), KEPT)
def test_value_keeps_its_annotated_type(define, future, annotation, value):
    module = define(f"value: {annotation}", future=future)

    assert received(module, value) == as_received(module, value)


@pytest.mark.parametrize(("annotation", "value", "expected"), CHANGED)
def test_stored_value_is_converted_only_as_far_as_the_annotation_tells(define, annotation, value, expected):
    module = define(f"value: {annotation}")

    assert received(module, value) == as_received(module, expected)


def test_each_kind_of_parameter_is_converted_and_its_neighbours_are_not(define):
    module = define("a, b: bytes, /, *c: tuple, d: Point, **e: bytes")

    assert received(module, "(b'a',), b'b', (1,), d=Point(1), a=b'e'") == as_received(
        module, "['a'], b'b', Point(1), ((1,),), {'a': b'e'}"
    )


def test_plain_task_gets_djangos_json(define, settings):
    settings.TASKS = {"default": {"BACKEND": "django_backwave.BackWaveBackend"}}
    module = define("a: bytes, b: Point", decorators="@task")

    assert received(module, "b'a', Point(1)") == "['a', [1, 0]]"


@pytest.mark.parametrize(
    ("decorator", "parameters", "call", "expected"),
    [
        ("forwarding", "a: int, b: bytes", "1, b'b'", "1, b'b'"),
        ("forwarding", "a: bytes, b=2", "b'a'", "b'a', 2"),
        ("with_client", "client, a: bytes, b=''", "b'a', 'b'", "'client', 'a', 'b'"),
        ("with_client", "client, a: bytes, b=''", "a=b'a', b='b'", "'client', b'a', 'b'"),
    ],
)
def test_decorator_never_makes_another_argument_bytes(define, decorator, parameters, call, expected):
    module = define(parameters, decorators=f"@job\n@{decorator}")

    assert received(module, call) == as_received(module, expected)


def describe_call(body, point):
    return f"{body!r}:{point!r}"


@job(key=describe_call, sequence=describe_call, on_conflict="new_generation")
def named_by_function(body: bytes, point: tuple[int, int]):
    return describe_call(body, point)


@job(
    key="k:{body}", sequence="s:{body}", limit=Limit(at_once=1, each="t:{body}"), on_conflict="new_generation"
)
def named_by_format(body: bytes, point: tuple[int, int]):
    return describe_call(body, point)


def start_directly(task, body):
    return task.enqueue(body, (1, 2))


def start_from_arguments_of_result(task, body):
    first = start_directly(task, body)
    run_jobs()
    first.refresh()
    return task.enqueue(*first.args)


def start_as_copy(task, body):
    first = start_directly(task, body)
    run_jobs()
    [again] = operations.run_again([first.id]).values()
    return task.get_result(str(again.job_id))


def start_from_schedule(task, body):
    schedules.put("daily", task, timedelta(days=1), args=[body, (1, 2)])
    return schedules.run_now("daily")


@pytest.mark.parametrize(
    ("start", "name"),
    [
        (start_directly, "b'a':(1, 2)"),
        (start_as_copy, "b'a':(1, 2)"),
        (start_from_arguments_of_result, "'a':[1, 2]"),
        (start_from_schedule, "'a':[1, 2]"),
    ],
)
def test_key_function_gets_the_arguments_without_conversion(start, name):
    row = Job.objects.get(pk=start(named_by_function, b"a").id)

    assert (row.key, row.sequence) == (name, name)
    assert row.payload == {"args": ["a", [1, 2]], "kwargs": {}}
    assert run_jobs()[-1].result.output == "b'a':(1, 2)"


@pytest.mark.parametrize(
    "start", [start_directly, start_as_copy, start_from_arguments_of_result, start_from_schedule]
)
def test_format_gets_the_string_that_was_passed_for_bytes(start):
    row = Job.objects.get(pk=start(named_by_format, "a").id)

    assert (row.key, row.sequence) == ("k:a", "s:a")
    assert row.lane.endswith("t:a")
    assert run_jobs()[-1].result.output == "b'a':(1, 2)"


def test_format_refuses_bytes_in_a_direct_call_and_gets_their_string_from_a_schedule():
    with pytest.raises(InvalidArguments, match="must be a string or a number"):
        start_directly(named_by_format, b"a")

    assert start_from_schedule(named_by_format, b"a").key == "k:a"
