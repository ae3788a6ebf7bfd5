"""The quick encoder for usual outputs gives the same text as the general one, or leaves the value to it."""

import tracemalloc
from collections import UserList
from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_backwave.client.arguments import payload
from django_backwave.core.text.jsontext import decode_json, encode_json, escape_surrogates
from django_backwave.exceptions import InvalidEvent, InvalidOutput

ANY_TEXT = st.text(st.characters() | st.sampled_from("\0\udcff\\"))
SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    ANY_TEXT,
    st.binary(max_size=3),
    st.dates(),
    st.datetimes(),
    st.times(timezones=st.none() | st.timezones()),
    st.timedeltas(),
    st.decimals(),
    st.uuids(),
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.tuples(inner, inner),
        st.dictionaries(ANY_TEXT | st.sampled_from([1, "1", None]), inner, max_size=3),
    ),
    max_leaves=8,
)


@given(VALUES)
def test_any_output_is_encoded_or_refused_as_by_the_general_conversion(value):
    try:
        expected = escape_surrogates(encode_json(payload.to_plain_json(value, convert=True, any_text=True)))
    except TypeError, ValueError:
        with pytest.raises(InvalidOutput):
            payload.encode_output("shop.send", value)
    else:
        assert payload.encode_output("shop.send", value) == expected
        assert b"\0" not in expected.encode()


@pytest.mark.parametrize("wrap", [dict, lambda items: {**dict(items), 7: b"general encoder"}])
def test_nul_and_lone_surrogates_round_trip_in_values_and_keys(wrap):
    text = "a\0b\udcff\\é"

    assert decode_json(payload.encode_output("shop.send", wrap([(text, [text])])))[text] == [text]


def test_usual_output_is_not_visited_value_by_value(monkeypatch):
    monkeypatch.delattr(payload, "to_plain_json")
    rows = [{"id": number, "tags": ["a", None], "price": 1.5} for number in range(20_000)]

    assert decode_json(payload.encode_output("shop.send", rows)) == rows


def test_depth_limit_is_the_same_for_usual_outputs():
    value = [1]
    for _ in range(payload.MAX_DEPTH - 1):
        value = [value]

    assert payload.encode_output("shop.send", value)
    with pytest.raises(InvalidOutput, match="nested deeper"):
        payload.encode_output("shop.send", [value])


def test_list_that_contains_itself_many_times_is_refused():
    value = []
    value += [value] * 1000

    with pytest.raises(InvalidOutput, match="nested deeper"):
        payload.encode_output("shop.send", value)


def lists_that_share_their_items(levels):
    value = [1]
    for _ in range(levels):
        value = [value, value]
    return value


EXPANDING = {
    "shared lists": lambda: lists_that_share_their_items(40),
    "range": lambda: range(10**12),
    "range without a len()": lambda: range(10**30),
    "shared string": lambda: ["x" * 5000] * 5000,
    "shared bytes": lambda: [b"x" * 5000] * 5000,
    "shared key": lambda: [{"x" * 5000: 1}] * 5000,
    "shared integer": lambda: [10**4000] * 5000,
    "shared Decimal": lambda: [Decimal("1" * 5000)] * 5000,
    "other sequence": lambda: UserList(["x" * 5000] * 5000),
}


@pytest.mark.parametrize("make", EXPANDING.values(), ids=EXPANDING)
def test_an_output_that_expands_is_refused_within_little_memory(make, settings):
    settings.BACKWAVE = {"MAX_OUTPUT": 10_000}
    value = make()

    tracemalloc.start()
    try:
        with pytest.raises(InvalidOutput, match=r"The output of shop\.send is far more than 10,000 bytes"):
            payload.encode_output("shop.send", value)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 5_000_000


def test_an_events_value_and_a_result_have_the_budget_too():
    with pytest.raises(InvalidEvent, match="The event's value is far more than"):
        payload.encode_event(range(10**12))
    with pytest.raises(InvalidOutput, match="The result of once is far more than"):
        payload.encode_mark_result("once", range(10**12))


@pytest.mark.parametrize("wrap", [list, UserList])
@pytest.mark.parametrize("item", [0, "", [], [[]], {"": 0}, 2**64, "x" * 100], ids=repr)
def test_an_output_that_just_fits_is_within_the_budget(item, wrap, settings):
    text = encode_json([item] * 1000)
    settings.BACKWAVE = {"MAX_OUTPUT": len(text)}

    assert payload.encode_output("shop.send", wrap([item] * 1000)) == text
