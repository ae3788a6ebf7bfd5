"""Payloads: what is accepted comes back equal, what is not is refused before any SQL."""

from __future__ import annotations

import sys
from collections import UserDict
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from itertools import count

import pytest
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

from django_backwave.client import datetime_checks
from django_backwave.client.arguments import payload
from django_backwave.core.text.jsontext import decode_json
from django_backwave.exceptions import InvalidArguments, InvalidJob, InvalidOutput
from tests.client.arguments.support import encode_arguments

WHERE = "shop.jobs.pay"

TEXT = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"))
HUGE = 10**5000  # pytest cannot name a test after it
JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.integers(min_value=2**60, max_value=2**14_000)
    | st.floats(allow_nan=False, allow_infinity=False)
    | TEXT,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(TEXT, inner, max_size=4),
    max_leaves=20,
)


def nested(levels: int):
    value = []
    for _ in range(levels - 1):
        value = [value]
    return value


def with_types(value):
    """Return a value's types beside it, for 1 == 1.0 == True."""
    if isinstance(value, dict):
        return {key: with_types(item) for key, item in value.items()}
    if isinstance(value, list):
        return [with_types(item) for item in value]
    return type(value), repr(value)


@given(args=st.lists(JSON, max_size=3), kwargs=st.dictionaries(TEXT, JSON, max_size=3))
@hypothesis_settings(deadline=None)
def test_json_arguments_round_trip(args, kwargs):
    text = encode_arguments(WHERE, args, kwargs)

    assert with_types(decode_json(text)) == with_types({"args": args, "kwargs": kwargs})


@given(JSON)
@hypothesis_settings(deadline=None)
def test_json_output_round_trips(value):
    assert with_types(decode_json(payload.encode_output(WHERE, value))) == with_types(value)


@pytest.mark.parametrize(
    ("given_", "comes_back"),
    [
        ((1, (2, 3)), [1, [2, 3]]),
        (b"caf\xc3\xa9", "café"),
        (UserDict(a=1), {"a": 1}),
        (range(3), [0, 1, 2]),
    ],
)
def test_tuples_bytes_mappings_and_ranges_are_normalized_to_json(given_, comes_back):
    """As with every backend of Django's tasks: tuples become lists, UTF-8 bytes become strings."""
    text = encode_arguments(WHERE, [given_], {})

    assert decode_json(text)["args"] == [comes_back]


@pytest.mark.parametrize(
    ("value", "told"),
    [
        (date(2026, 3, 1), "Unsupported type date (datetime.date(2026, 3, 1))"),
        (Decimal("1.5"), "Unsupported type Decimal (Decimal('1.5'))"),
        ({1, 2}, "Unsupported type set ({1, 2})"),
        (float("nan"), "Number that is not valid JSON (nan)"),
        (float("-inf"), "Number that is not valid JSON (-inf)"),
        (b"\xff", "Bytes that are not UTF-8 (b'\\xff')"),
        ({(1, 2): 3}, "Dict key that is not a string ((1, 2))"),
        ({1: 2, "1": 3}, "Dict keys that become the same string ({1: 2, '1': 3})"),
        ([{"a": [float("inf")]}], "Number that is not valid JSON (inf)"),
        (nested(101), "Lists or dicts nested deeper than 100 levels"),
        (HUGE, "Integer of 16,610 bits (at most 14,284)"),
        (-HUGE, "Integer of 16,610 bits (at most 14,284)"),
    ],
    ids=count(),
)
def test_what_is_not_json_is_refused(value, told):
    """The message says what and where; nothing is silently changed."""
    for args, kwargs, place in (([0, value], {}, "args[1]"), ([], {"a": value}, "kwargs['a']")):
        with pytest.raises(InvalidArguments) as caught:
            encode_arguments(WHERE, args, kwargs)

        assert str(caught.value).removesuffix(" Pass a set as a list.") == (
            f"{told} in {place} of {WHERE}. A plain @task takes JSON: None, booleans, numbers, strings, "
            "lists, dicts with string keys. Pass a model instance's primary key, a date's isoformat(), "
            "a timedelta's total_seconds(), str() of a Decimal, a UUID or a lazy string; or define the "
            "function with @job."
        )
        assert isinstance(caught.value, TypeError)
        assert isinstance(caught.value, ValueError)


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        ("a\0b", "NUL character ('a\\x00b')"),
        ("a\ud800", "Lone surrogate ('a\\ud800')"),
        ({"a\0": 2}, "NUL character ('a\\x00')"),
        ("x" * 200 + "\0", f"NUL character ('{'x' * 76}...)"),
    ],
    ids=count(),
)
def test_argument_with_an_unstorable_character_is_refused_with_advice_about_text(value, problem):
    for args, kwargs, place in (([0, value], {}, "args[1]"), ([], {"a": value}, "kwargs['a']")):
        with pytest.raises(InvalidArguments) as caught:
            encode_arguments(WHERE, args, kwargs)

        assert str(caught.value) == (
            f"{problem} in {place} of {WHERE}. Remove that character, or encode the text first, for example "
            "with base64."
        )


def test_a_value_that_contains_itself_is_refused():
    value: list = []
    value.append(value)

    with pytest.raises(InvalidArguments, match="nested deeper than 100 levels in args"):
        encode_arguments(WHERE, [value], {})


def test_a_hundred_levels_are_accepted():
    value = nested(100)

    assert decode_json(encode_arguments(WHERE, [value], {}))["args"] == [value]


def test_the_largest_integer_can_be_read_back():
    value = 2**payload.LARGEST_INTEGER_BITS - 1

    assert decode_json(encode_arguments(WHERE, [value], {}))["args"] == [value]


def test_integer_over_int_max_str_digits_raises_invalid_arguments():
    before = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(640)
    try:
        with pytest.raises(InvalidArguments, match=r"The payload of shop\.jobs\.pay is not JSON: Exc"):
            encode_arguments(WHERE, [10**1000], {})
    finally:
        sys.set_int_max_str_digits(before)


def test_argument_with_a_failing_repr_still_raises_invalid_arguments():
    class Broken:
        def __repr__(self) -> str:
            raise RuntimeError

    with pytest.raises(InvalidArguments, match=r"Unsupported type .*Broken "):
        encode_arguments(WHERE, [Broken()], {})


def test_a_payload_may_have_as_many_bytes_as_the_settings_say(settings):
    """Bytes of UTF-8, not characters."""
    settings.BACKWAVE = {"MAX_PAYLOAD": 100}
    frame = len('{"args":[""],"kwargs":{}}')

    encode_arguments(WHERE, ["é" * ((100 - frame) // 2)], {})
    with pytest.raises(InvalidJob) as caught:
        encode_arguments(WHERE, ["é" * ((100 - frame) // 2 + 1)], {})

    assert str(caught.value) == (
        f"The payload of {WHERE} is 101 bytes of JSON, more than 100. Store the data elsewhere and hand "
        "over its key, or raise BACKWAVE['MAX_PAYLOAD']."
    )


def test_a_payload_has_256_kib_by_default():
    encode_arguments(WHERE, ["x" * 262_000], {})
    with pytest.raises(InvalidJob, match="is 262,169 bytes of JSON, more than 262,144"):
        encode_arguments(WHERE, ["x" * 262_144], {})


def test_an_output_has_a_limit_of_its_own(settings):
    settings.BACKWAVE = {"MAX_OUTPUT": 3}

    with pytest.raises(InvalidJob, match=r"The output of shop\.jobs\.pay is 4 bytes of JSON, more "):
        payload.encode_output(WHERE, True)
    with pytest.raises(InvalidOutput, match=r"Unsupported type set \(\{1\}\) in the output of"):
        payload.encode_output(WHERE, {1})


def test_run_after_is_converted_to_utc():
    at = datetime(2026, 3, 1, 12, tzinfo=timezone(timedelta(hours=5)))

    assert datetime_checks.run_after_in_utc(at, WHERE) == datetime(2026, 3, 1, 7, tzinfo=UTC)
    assert datetime_checks.run_after_in_utc(None, WHERE) is None


def test_naive_run_after_is_converted_from_time_zone_when_use_tz_is_off(settings):
    """Five hours ahead of UTC."""
    settings.USE_TZ, settings.TIME_ZONE = False, "Asia/Karachi"

    at = datetime_checks.run_after_in_utc(datetime(2026, 3, 1, 12), WHERE)

    assert at == datetime(2026, 3, 1, 7, tzinfo=UTC)


def test_without_time_zones_an_aware_time_is_refused(settings):
    settings.USE_TZ = False

    with pytest.raises(InvalidJob) as caught:
        datetime_checks.run_after_in_utc(datetime(2026, 3, 1, 12, tzinfo=UTC), WHERE)

    assert str(caught.value) == (
        f"run_after of {WHERE} must be a naive datetime in TIME_ZONE, because USE_TZ is False; got "
        "datetime.datetime(2026, 3, 1, 12, 0, tzinfo=datetime.timezone.utc). Convert it with "
        "django.utils.timezone.make_naive()."
    )


@pytest.mark.parametrize(
    "at",
    [
        datetime.min.replace(tzinfo=timezone(timedelta(hours=5))),
        datetime.max.replace(tzinfo=timezone(timedelta(hours=-5))),
    ],
)
def test_an_instant_out_of_range_is_refused(at):
    with pytest.raises(InvalidJob, match="must be a datetime that exists in UTC, between the years 1"):
        datetime_checks.run_after_in_utc(at, WHERE)


@pytest.mark.parametrize("at", [datetime.min, datetime.max])
def test_a_local_time_out_of_range_is_refused(settings, at):
    settings.USE_TZ = False
    settings.TIME_ZONE = "Asia/Karachi" if at is datetime.min else "America/New_York"

    with pytest.raises(InvalidJob, match="must be a datetime that exists in UTC"):
        datetime_checks.run_after_in_utc(at, WHERE)


@pytest.mark.parametrize("at", [date(2026, 3, 1), 60, "2026-03-01"])
def test_a_run_after_must_be_a_datetime(at):
    with pytest.raises(InvalidJob, match=r"must be a datetime, got .* For a delay, write using\(run_after="):
        datetime_checks.check_run_after(at, WHERE)
