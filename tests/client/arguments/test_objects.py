"""Objects arrive exactly or not at all, whatever code their classes have and however those change."""

import enum
from collections import namedtuple
from dataclasses import dataclass, field, make_dataclass
from weakref import WeakKeyDictionary

import pydantic
import pytest
from django.utils.functional import cached_property
from pydantic import Field, create_model

from django_backwave.client.arguments.display import format_value
from django_backwave.client.arguments.encode import encode_call
from django_backwave.exceptions import InvalidArguments
from django_backwave.management.manifest import jobs
from tests.client.arguments.classes import Access, Customer, Status
from tests.client.arguments.handlers import show, show_named
from tests.client.arguments.support import manifest_of, round_trip, task_with_types


def decode_as_changed_class(value, to):
    return round_trip(value, task_with_types(type(value)), task_with_types(to))


class Cents:
    """Converts a value when it is set."""

    def __get__(self, price, _):
        return 1 if price is None else vars(price)["cents"]

    def __set__(self, price, euros):
        vars(price)["cents"] = euros * 100


def make_price_class(**namespace):
    """Return a dataclass with the field `cents`, whose subclass adds attributes."""
    return type("Price", (make_dataclass("Price", ["cents"], eq=False),), namespace)


def set_cents(price, euros):
    vars(price)["cents"] = euros * 100


def getattribute_doubling_cents(price, name):
    value = object.__getattribute__(price, name)
    return value * 2 if name == "cents" else value


@pytest.mark.parametrize(
    "kind",
    [
        make_dataclass("Price", [("cents", int, Cents())]),
        make_price_class(cents=property(lambda price: vars(price)["cents"], set_cents)),
        make_price_class(__setattr__=lambda price, _, euros: set_cents(price, euros)),
    ],
    ids=["descriptor", "property", "setattr"],
)
def test_decoding_does_not_apply_field_setters_twice(kind):
    assert decode_as_changed_class(kind(2), kind).cents == 200


ELSEWHERE = WeakKeyDictionary()


class Secretive:
    __slots__ = ("__secret",)

    def __post_init__(self):
        self.__secret = 1


@pytest.mark.parametrize(
    ("kind", "told"),
    [
        (make_price_class(cents=property(lambda price: vars(price)["cents"] // 100, set_cents)), "converted"),
        (make_price_class(cents=property(ELSEWHERE.get, ELSEWHERE.__setitem__)), "kept elsewhere"),
        (make_price_class(__getattribute__=getattribute_doubling_cents), "converted"),
        (
            type("Price", (namedtuple("Price", "cents"),), {"__getattribute__": getattribute_doubling_cents}),
            "converted",
        ),
        (make_dataclass("Price", ["cents"], bases=(Secretive,)), "attributes that are no fields"),
    ],
    ids=["getter", "elsewhere", "getattribute", "named tuple", "private slot"],
)
def test_a_field_that_would_arrive_changed_is_refused(kind, told):
    with pytest.raises(InvalidArguments, match=told):
        encode_call(task_with_types(kind), [kind(2)], {})


def test_descriptor_added_after_enqueue_gives_its_default_but_converting_getter_fails():
    grown = make_dataclass("Price", [("cents", int, Cents())])
    assert decode_as_changed_class(make_dataclass("Price", [])(), grown).cents == grown().cents == 100

    with pytest.raises(InvalidArguments, match="converted"):
        decode_as_changed_class(
            make_price_class()(2), make_price_class(__getattribute__=getattribute_doubling_cents)
        )


@dataclass
class Counter:
    count: int = field(init=False, default=7)

    @cached_property
    def text(self):
        return str(self.count)


class Tagged(pydantic.RootModel[int]):
    _tag: int = 0


def test_class_defaults_cached_properties_and_private_attributes_round_trip():
    counter, tagged = Counter(), Tagged(1)
    tagged._tag = int(counter.text)

    assert decode_as_changed_class(counter, Counter) == counter
    assert decode_as_changed_class(tagged, Tagged)._tag == 7


def test_flags_keep_their_names_when_a_member_is_inserted():
    shifted = enum.Flag("Access", {"LIST": 1, "READ": 2, "WRITE": 4, "ALL": 7})
    before = enum.Flag("Access", {"READ": 1, "WRITE": 2, "ALL": 3})

    assert decode_as_changed_class(before.WRITE, shifted) is shifted.WRITE
    assert decode_as_changed_class(before.ALL, shifted) == shifted.READ | shifted.WRITE


def test_flags_need_a_name_for_each_bit():
    mode = enum.IntFlag("Mode", {"READ": 1, "REST": 6})

    assert decode_as_changed_class(mode(7), mode) is mode(7)
    with pytest.raises(InvalidArguments, match="bits that have no name"):
        decode_as_changed_class(mode(9), mode)


def test_format_value_shows_flag_names_and_pydantic_extras():
    args = encode_call(show, [~Access(0), Access(0), Customer(Name="Ana", more=1)], {}).call.args

    assert format_value(args).startswith("[Access.READ|WRITE, Access(0), Customer(name=")
    assert format_value(args).endswith(", more=1)]")


def pydantic_model(config=None, **fields):
    return create_model("Bill", __config__=config or {"extra": "allow"}, **fields)


@pytest.mark.parametrize(
    ("after", "told"),
    [
        (pydantic_model(amount=(int, 0)), "no field 'total'"),
        (pydantic_model(total=int, note=(str, "")), "'note' of Bill is stored as an extra"),
        (
            pydantic_model(total=int, text=(str, Field("", alias="note"))),
            "'text' of Bill is stored as an extra",
        ),
        (pydantic_model({"extra": "ignore"}, total=int), "allows no extra value such as 'note'"),
    ],
)
def test_decoding_fails_if_pydantic_fields_and_extras_no_longer_match(after, told):
    with pytest.raises(InvalidArguments, match=told):
        decode_as_changed_class(pydantic_model(total=int)(total=5, note="x"), after)


def make_pydantic_dataclass(fields, **config):
    return pydantic.dataclasses.dataclass(make_dataclass("Bill", fields), config=config)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (pydantic_model(), pydantic_model(tax=(int, Field("7", validate_default=True)))),
        (pydantic_model(), pydantic_model({"validate_default": True}, tax=(int, "7"))),
        (pydantic_model(), pydantic_model(tax=(int, Field(default_factory=lambda data: len(data))))),
        (make_pydantic_dataclass([]), make_pydantic_dataclass([("tax", int, "7")], validate_default=True)),
    ],
    ids=["field", "model", "factory", "dataclass"],
)
def test_new_pydantic_field_whose_default_needs_validation_is_a_breaking_change(before, after):
    with pytest.raises(InvalidArguments, match=r"'tax' of Bill is not stored.*needs validation"):
        decode_as_changed_class(before(), after)

    [line] = jobs.find_breaking_changes(manifest_of(before), manifest_of(after))
    assert "may lack Bill.tax" in line


def test_new_pydantic_field_with_a_plain_default_factory_gets_its_default():
    after = pydantic_model(
        lines=(list, Field(default_factory=list)), taxes=(dict, Field(default_factory=dict))
    )

    assert decode_as_changed_class(pydantic_model()(), after) == after()


def test_dict_key_that_would_lose_its_declared_type_is_refused():
    with pytest.raises(InvalidArguments, match="Dict key that would lose its type"):
        encode_call(show_named, [{Status.OPEN: 1}], {})
