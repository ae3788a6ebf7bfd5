"""The manifest finds a new value of an enum member that a job's key may be made of."""

import json
from dataclasses import make_dataclass
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum

import pytest

from django_backwave.management.manifest import jobs
from tests.client.arguments.classes import Address
from tests.client.arguments.support import breaking_changes, manifest_text

BEFORE, AFTER = Enum("Tier", ["FREE"]), Enum("Tier", ["TRIAL", "FREE"])


def key_of(tier, other):
    return str(tier)


def dataclass_with_list_of(kind):
    return make_dataclass("Plan", [("tiers", list[kind])])


def test_changed_enum_value_message_names_member_values_effect_and_fix():
    assert breaking_changes(manifest_text("{tier}", tier=BEFORE), manifest_text("{tier}", tier=AFTER)) == [
        "send: the value of Tier.FREE changes from 1 to 2, and so do the keys made of it. Enqueues will not "
        "find the existing generations, so their work may be done twice. Keep the old value; with auto(), "
        "add new members at the end."
    ]


@pytest.mark.parametrize(
    ("write", "is_found"),
    [
        (lambda kind: manifest_text(None, tier=kind), False),
        (lambda kind: manifest_text("{other}", tier=kind), False),
        (lambda kind: manifest_text("{other}", types=(dataclass_with_list_of(kind),)), False),
        (lambda kind: manifest_text("{tier}", tier=kind | None), True),
        (lambda kind: manifest_text("{tier}", types=(kind,)), True),
        (lambda kind: manifest_text(key_of, other=dataclass_with_list_of(kind)), True),
        (lambda kind: manifest_text(key_of, types=(dataclass_with_list_of(kind), bytes)), True),
        (lambda kind: manifest_text("{other}", default=kind.FREE), True),
        (lambda kind: manifest_text("{tier}", default=kind.FREE), False),
        (
            lambda kind: manifest_text(
                key_of, default=({"plan": dataclass_with_list_of(kind)([kind.FREE])},)
            ),
            True,
        ),
    ],
    ids=range(10),
)
def test_changed_enum_value_is_breaking_only_if_the_key_can_use_it(write, is_found):
    assert len(breaking_changes(write(BEFORE), write(AFTER))) == is_found


@pytest.mark.parametrize(
    ("before", "after", "told"),
    [
        (BEFORE, Enum("Tier", ["FREE", "PAID"]), None),
        (IntEnum("Tier", ["FREE"]), IntEnum("Tier", ["TRIAL", "FREE"]), "Tier.FREE changes from 1 to 2"),
        (Flag("May", ["READ"]), Flag("May", ["LIST", "READ"]), "May.READ changes from 1 to 2"),
        (Flag("May", {"A": 1, "ALL": 1}), Flag("May", {"A": 1, "B": 2, "ALL": 3}), "ALL changes from 1 to 3"),
        (StrEnum("Tier", ["FREE"]), StrEnum("Tier", ["BASIC"]), "Tier.FREE is gone"),
        (StrEnum("Tier", ["FREE"]), StrEnum("Plan", ["BASIC"]), "Tier.FREE is gone"),
        (StrEnum("Plan", ["FREE"]), StrEnum("Plan", {"BASIC": "free"}), None),
        (StrEnum("Tier", ["FREE"]), StrEnum("Plan", ["FREE"]), None),
        (IntEnum("Tier", ["FREE"]), IntEnum("Tier", ["TRIAL", "BASIC"]), "its value 1 may be gone"),
        (IntEnum("Tier", ["FREE"]), IntEnum("Plan", ["TRIAL", "FREE"]), "Tier.FREE changes from 1 to 2"),
    ],
)
def test_manifest_detects_changed_values_of_int_enum_str_enum_and_flag(before, after, told):
    lines = breaking_changes(manifest_text("{tier}", tier=before), manifest_text("{tier}", tier=after))

    assert [told in line for line in lines] == ([True] if told else [])


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("free", "'free'"),
        (date(2026, 3, 1), "'2026-03-01'"),
        ((Decimal("9.90"), timedelta(hours=1), None), "(9.90, 1:00:00, None)"),
        (frozenset("dcba"), "{'a', 'b', 'c', 'd'}"),
        ({"b": BEFORE.FREE, "a": object()}, "{('a', <object>), ('b', 1)}"),
        (Address("High Street"), "('High Street', 0)"),
    ],
)
def test_manifest_serializes_enum_values_deterministically(value, text):
    written = json.loads(manifest_text(key_of, tier=Enum("Tier", {"FREE": value})))

    assert written["jobs"]["send"]["members"] == {"Tier.FREE": text}


def test_removed_member_is_reported_even_if_another_enum_has_its_value():
    size = IntEnum("Size", ["SMALL"])
    before, after = (
        manifest_text("{tier}:{other}", tier=IntEnum("Tier", members), other=size)
        for members in ({"FREE": 1}, {"BASIC": 2})
    )

    assert ["Tier.FREE is gone" in line for line in breaking_changes(before, after)] == [True]


def test_old_manifest_without_enum_members_reports_no_breaking_change():
    content = json.loads(manifest_text("{tier}"))
    del content["jobs"]["send"]["takes"]
    old = json.dumps(content)

    assert '"members"' not in old
    assert breaking_changes(old, manifest_text("{tier}", tier=AFTER)) == []


@pytest.mark.parametrize("members", [[], {"Tier.FREE": 1}])
def test_manifest_with_malformed_members_raises_value_error(members):
    content = json.loads(manifest_text("{tier}"))
    content["jobs"]["send"]["members"] = members

    with pytest.raises(ValueError, match="of the job 'send' must be"):
        jobs.loads(json.dumps(content))
