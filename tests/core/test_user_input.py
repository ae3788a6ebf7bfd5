"""Names and ids as people type and paste them."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from django_backwave.core.text.user_input import clean_input, find_job_ids, look_up_typed_name

KNOWN = {"mail", "parcels", "shop.jobs.pack_parcel", " old "}
seeded = settings(derandomize=True, deadline=None)


@pytest.mark.parametrize(
    ("typed", "read"),
    [
        ("“mail”", ("mail", True, None)),
        ("\ufeff' ma\u200bil '\u00a0\r\n", ("mail", True, None)),
        (" old ", (" old ", True, None)),
        ("Parcels", ("Parcels", False, "parcels")),
        ("mial", ("mial", False, "mail")),
        ("pack_parcel", ("pack_parcel", False, "shop.jobs.pack_parcel")),
        ("x\u200cy", ("x\u200cy", False, None)),
    ],
)
def test_typed_name_is_cleaned_and_matched_against_known_names(typed, read):
    assert look_up_typed_name(typed, KNOWN) == read


@seeded
@given(st.text())
def test_clean_input_strips_quotes_and_is_idempotent(text):
    assert clean_input(f' "{text}"\n') == clean_input(clean_input(text)) == clean_input(text)


@seeded
@given(
    st.sets(st.uuids(), max_size=4),
    st.sets(st.uuids().map(lambda id: id.hex[-8:]), max_size=4),
    st.sampled_from(["{}", '"{}"', "job={} worker=web:12:9f2c01ab", "…{}", "/job/{}/change/", "UUID('{}')"]),
    st.sampled_from([" ", ",", "\r\n", "\t"]),
    st.sampled_from([str, str.upper, lambda text: text.replace("-", "")]),
)
def test_exactly_the_pasted_ids_are_found(full, short, form, separator, spell):
    assert find_job_ids(spell(separator.join(form.format(each) for each in [*full, *short]))) == (full, short)
