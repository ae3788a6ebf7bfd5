"""An argument, an event and a step's result come back as the same value, at any depth."""

from datetime import UTC
from zoneinfo import ZoneInfo

from hypothesis import given, settings
from hypothesis import strategies as st

from django_backwave.features.steps import values
from tests.client.arguments.support import round_trip, task_with_types

TASK = task_with_types()

ZONES = st.sampled_from([None, UTC, ZoneInfo("Europe/Berlin")])
TEXTS = st.text(st.characters(exclude_characters="\0", codec="utf-8"), max_size=5) | st.sampled_from(
    ["typed/1", "$decimal", "$dict", "$pairs"]
)
SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(allow_nan=False, allow_infinity=False),
    TEXTS,
    st.decimals(allow_nan=False),
    st.uuids(),
    st.dates(),
    st.times(timezones=ZONES),
    st.datetimes(timezones=ZONES),
    st.timedeltas(),
)


@st.composite
def nested(draw, leaves, keys):
    """Draw a bushy value, inside up to 90 further lists and dicts."""
    value = draw(
        st.recursive(leaves, lambda inner: st.lists(inner) | st.dictionaries(keys, inner), max_leaves=8)
    )
    for is_list in draw(st.lists(st.booleans(), max_size=90)):
        value = [value] if is_list else {draw(keys): value}
    return value


def as_event(value):
    return values.decode(TASK, values.encode(TASK, value, 2**20))


def as_result_of_step(value):
    return values.decode(TASK, values.encode(TASK, value, 2**20, any_text=True))


@settings(derandomize=True, max_examples=150, deadline=None)
@given(nested(SCALARS, TEXTS))
def test_argument_event_and_result_come_back_unchanged(value):
    assert repr(round_trip(value, TASK)) == repr(value)
    assert repr(as_event(value)) == repr(value)
    assert repr(as_result_of_step(value)) == repr(value)


@settings(derandomize=True, max_examples=100, deadline=None)
@given(nested(SCALARS | st.tuples(SCALARS) | TEXTS.map(str.encode), TEXTS))
def test_tuples_and_bytes_change_in_the_same_way_for_all_three(value):
    argument = repr(round_trip(value, TASK))

    assert repr(as_event(value)) == argument
    assert repr(as_result_of_step(value)) == argument


@settings(derandomize=True, max_examples=100, deadline=None)
@given(nested(SCALARS, SCALARS | st.tuples(SCALARS)))
def test_keys_of_an_event_and_a_result_keep_their_types(value):
    assert repr(as_event(value)) == repr(value)
    assert repr(as_result_of_step(value)) == repr(value)
