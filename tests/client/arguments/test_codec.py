"""What goes in comes out, what passed as JSON stays as it was, and the rest is refused."""

from __future__ import annotations

import decimal
import enum
import pickle
from collections import OrderedDict, UserDict, deque
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from io import BytesIO
from pathlib import Path
from uuid import UUID

import pydantic
import pytest
from django.contrib.auth.models import AnonymousUser
from django.core.files.uploadedfile import SimpleUploadedFile
from django.db.models import FileField
from django.db.models.fields.files import FieldFile
from django.utils.functional import SimpleLazyObject
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy
from hypothesis import given, settings
from hypothesis import strategies as st

from django_backwave.client.arguments.decode import decode_call
from django_backwave.client.arguments.encode import encode_call
from django_backwave.client.arguments.payload import to_plain_json
from django_backwave.client.arguments.type_tags import parse_payload
from django_backwave.client.jobs import BackWaveTask
from django_backwave.core.text.jsontext import encode_json
from django_backwave.exceptions import InvalidArguments, InvalidJob
from tests.app.models import Entry
from tests.client.arguments.classes import (
    DAY,
    ROUND_TRIP_VALUES,
    Access,
    Address,
    Box,
    Colour,
    Customer,
    Level,
    Point,
    Settings,
    Status,
)
from tests.client.arguments.handlers import show, show_named
from tests.client.arguments.support import round_trip, task_with_path, task_with_types

quick = settings(max_examples=60, deadline=None, derandomize=True, database=None)

TEXT = st.text('a$é"\\\n💥', max_size=3) | st.sampled_from(["$date", "$dict", "typed/1"])
SIMPLE = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT
ZONES = st.none() | st.just(UTC) | st.timezones()
TYPED = st.one_of(
    st.uuids(),
    st.dates(),
    st.datetimes(timezones=ZONES),
    st.times(timezones=ZONES),
    st.timedeltas(),
    st.decimals(),
    st.sampled_from([*Colour, *Access]),
)


def container_strategy(inner):
    return st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3)


INSIDE = st.recursive(
    SIMPLE | TYPED | st.binary(max_size=3) | st.sampled_from([Status.OPEN, Point(1), {DAY}]),
    lambda inner: container_strategy(inner) | st.tuples(inner, inner) | st.builds(Box, inner),
    max_leaves=5,
)
VALUES = st.recursive(SIMPLE | TYPED | st.builds(Box, INSIDE), container_strategy, max_leaves=5)

#: What needs no type tag beside JSON's own types, with its stored text.
RELEASED = [
    (Status.OPEN, '"open"'),
    (Level.HIGH, "3"),
    ("é".encode(), '"é"'),
    (Point(1, 2), "[1,2]"),
    ((1, (2,)), "[1,[2]]"),
    (Settings("dark"), '{"theme":"dark"}'),
    (mark_safe("<b>"), '"<b>"'),
    (range(2), "[0,1]"),
    (deque([1]), "[1]"),
    (UserDict({Status.OPEN: 1}), '{"open":1}'),
    (SimpleLazyObject(lambda: {"a": 1}), '{"a":1}'),
    ({"$date": "2026-03-01"}, '{"$date":"2026-03-01"}'),
    ({"$dict": {"$uuid": "x"}}, '{"$dict":{"$uuid":"x"}}'),
]
AS_BEFORE = st.recursive(
    SIMPLE | st.integers(0, len(RELEASED) - 1).map(lambda at: RELEASED[at][0]),
    lambda inner: container_strategy(inner) | st.tuples(inner),
    max_leaves=6,
)


@quick
@given(VALUES)
def test_arguments_round_trip_and_their_stored_form_encodes_to_the_same_text(value):
    text = encode_call(show, [value], {"$named": value}).text
    stored = parse_payload(text)

    assert repr(decode_call(show, stored)[:2]) == repr(([value], {"$named": value}))
    assert encode_call(show, stored.args, stored.kwargs).text == text


def test_each_supported_type_round_trips():
    assert [repr(round_trip(value)) for value in ROUND_TRIP_VALUES] == list(map(repr, ROUND_TRIP_VALUES))


def test_values_without_a_type_tag_keep_their_stored_json():
    for value, text in RELEASED:
        assert encode_call(show, [value], {"a": value}).text == f'{{"args":[{text}],"kwargs":{{"a":{text}}}}}'


@quick
@given(AS_BEFORE)
def test_json_compatible_value_stays_plain_json_even_beside_a_typed_value(value):
    plain = to_plain_json(value)

    assert encode_call(show, [value], {}).text == encode_json({"args": [plain], "kwargs": {}})
    assert encode_json(round_trip([value, DAY])[0]) == encode_json(plain)


def test_types_option_preserves_the_class_of_json_compatible_values():
    values = [Status.OPEN, Level.HIGH, Point(1, (2,)), Settings("dark"), b"\xff"]

    assert repr(round_trip(values, show_named)) == repr(values)


def test_a_pydantic_model_keeps_its_state_and_is_not_validated_again():
    customer = Customer(Name="Ana")

    found = round_trip(customer)

    assert (found, found.name, found._visits, found.model_fields_set) == (customer, "Dear Ana", 1, {"name"})


def test_datetime_with_pydantic_tzinfo_keeps_its_utc_offset():
    since = round_trip(Customer(Name="Ana", since="2026-03-01T12:00:00+02:00")).since

    assert since.isoformat() == "2026-03-01T12:00:00+02:00"


def test_freezegun_date_is_decoded_as_a_plain_date():
    fake = type("FakeDate", (date,), {"__module__": "freezegun.api"})

    assert repr(round_trip(fake(2026, 3, 1))) == repr(DAY)


def test_encoding_is_independent_of_set_order_and_decimal_context():
    with decimal.localcontext(prec=2, capitals=0):
        one = encode_call(show, [Box({0, 8}), Decimal("1234E+3")], {}).text

    assert one == encode_call(show, [Box({8, 0}), Decimal("1234E+3")], {}).text


class Summer(tzinfo):
    def utcoffset(self, at):
        return timedelta(hours=2 if at and at.month == 7 else 1)


class Moment(datetime):
    pass


@dataclass(frozen=True, slots=True)
class Flat(Address):
    pass


def self_referencing_box():
    box = Box(None)
    box.content = [box]
    return box


def box_with_extra_attribute():
    box = Box(1)
    box.other = 2
    return box


REFUSED = [
    (Flat("Elm"), r"Undeclared class Flat \(write @job\(types=\[Flat\]\)"),
    (Moment(2026, 3, 1), "convert it to a plain datetime"),
    (type("Money", (Decimal,), {})(1), "convert it to a plain Decimal"),
    (type("Id", (UUID,), {})(int=1), "convert it to a plain UUID"),
    (datetime(2026, 3, 1, tzinfo=Summer()), r"time zone .* astimezone\(ZoneInfo"),
    ({DAY: 1}, "Dict key that is not a string"),
    (Box({Status.OPEN: 1}), "Dict key that is not a plain string"),
    ({DAY}, "Pass a set as a list"),
    (Box(float("nan")), "not valid JSON"),
    (Box("\0"), "NUL character"),
    (Box(OrderedDict()), "use a plain str, number, list or dict"),
    (Box(Level.HIGH), "Undeclared class Level"),
    (Box(pydantic.SecretStr("x")), "Unsupported type SecretStr"),
    (b"\xff", r"not UTF-8 .*types=\[bytes\]"),
    (gettext_lazy("Name"), r"pass str\(\) of it"),
    (box_with_extra_attribute(), r"attributes that are no fields \(other"),
    (self_referencing_box(), "nested deeper than 100 levels"),
    (Entry(pk=1), "app.Entry that is not saved"),
    (SimpleLazyObject(AnonymousUser), "anonymous user has no row"),
    (Entry.objects.all(), r"pass list\(\) of its rows"),
]


@pytest.mark.parametrize("number", range(len(REFUSED)))
def test_value_that_cannot_round_trip_raises_invalid_arguments_with_a_hint(number):
    """This test may not use the database, so any SQL would fail it."""
    value, told = REFUSED[number]

    with pytest.raises(InvalidArguments, match=told) as caught:
        show.enqueue(value)

    assert "in args[0] of tests.client.arguments.handlers.show" in str(caught.value)


def test_ambiguous_argument_classes_raise_invalid_arguments():
    twin, text = make_dataclass("Address", ["street"]), make_dataclass("Text", [], bases=(str,))

    for task, value, told in [
        (task_with_types(Address, twin), twin("Elm"), "Two declared classes named Address"),
        (task_with_types(text), text(), "extends a built-in type"),
        (task_with_types(Point), type("Corner", (Point,), {})(1), "Undeclared class Corner"),
    ]:
        with pytest.raises(InvalidArguments, match=told):
            encode_call(task, [value], {})


@pytest.mark.parametrize("leaf", [1, DAY, "x" * 900], ids=["number", "date", "text"])
@pytest.mark.parametrize("pair", [lambda one: [one, one], lambda one: Box((one, one))], ids=["list", "box"])
def test_shared_references_are_refused_before_they_fill_the_memory(leaf, pair):
    value = leaf
    for _ in range(18):
        value = pair(value)

    with pytest.raises(InvalidJob, match="far more than 1,000 bytes"):
        encode_call(show, [value], {}, most=1000)


def test_payload_exactly_at_the_size_limit_is_accepted():
    assert len(encode_call(show, [[0] * 488], {}, most=1000).text) == 1000


def test_tasks_are_json_only_unless_defined_with_the_job_decorator():
    assert BackWaveTask.unchecked(func=show.func).json_only
    assert not pickle.loads(pickle.dumps(show_named.using(priority=1))).json_only  # noqa: S301


def test_decoding_tolerates_a_moved_class_a_new_default_field_and_a_new_enum_member():
    moved = make_dataclass("Address", ["street", "floor", ("city", str, "Ulm")], module="elsewhere")
    shifted = enum.Enum("Colour", ["GREEN", "RED", "BLUE"])

    assert round_trip([Address("Elm"), Colour.RED], reader=task_with_types(moved, shifted)) == [
        moved("Elm", 0, "Ulm"),
        shifted.RED,
    ]


@pytest.mark.parametrize(
    ("fields", "told"),
    [(["street"], "no field 'floor'"), (["street", "floor", "city"], "'city' of Address is not stored")],
)
def test_decoding_fails_after_a_field_is_removed_or_a_required_field_is_added(fields, told):
    with pytest.raises(InvalidArguments, match=told):
        round_trip(Address("Elm"), reader=task_with_types(make_dataclass("Address", fields)))


@pytest.mark.parametrize("json_only", [False, True], ids=["job", "task"])
@pytest.mark.parametrize(
    ("value", "advice"),
    [
        (SimpleUploadedFile("a.pdf", b"%PDF"), "Save it to a storage, and pass its name"),
        (BytesIO(), "Save it to a storage, and pass its name"),
        (FieldFile(None, FileField(), "a.pdf"), "read the field in the handler"),
        (Path("a.pdf"), r"Pass str\(\) of the path"),
        (frozenset({1}), "Pass a set as a list"),
        (object(), "Unsupported type object"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_files_paths_and_sets_each_get_their_own_advice(value, advice, json_only):
    with pytest.raises(InvalidArguments, match=advice) as caught:
        round_trip([value], task_with_path("shop.send", json_only=json_only))

    assert ("a set" in str(caught.value)) is isinstance(value, frozenset)
