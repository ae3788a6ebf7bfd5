"""Classes of arguments, and a value of each kind."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import cached_property
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
from django.db import models

BERLIN = ZoneInfo("Europe/Berlin")
DAY = date(2026, 3, 1)


class Colour(enum.Enum):
    RED = enum.auto()
    BLUE = enum.auto()


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Status(models.TextChoices):
    OPEN = "open"


class Level(enum.IntEnum):
    HIGH = 3


class Point(NamedTuple):
    x: int
    y: int = 0


@dataclass(frozen=True, slots=True)
class Address:
    street: str
    floor: int = 0


@dataclass
class Parcel:
    to: Address
    status: Status = Status.OPEN
    label: bytes = b"\xff"
    at: Point | None = None
    colours: frozenset[Colour] = frozenset()


@dataclass(eq=False)
class Box:
    content: Any


@dataclass
class Price:
    euros: int
    cents: int = field(init=False)

    def __post_init__(self):
        self.euros += 1
        self.cents = self.euros * 100

    @cached_property
    def text(self):
        return f"{self.euros} euros"


@dataclass
class Settings(Mapping):
    """A dataclass that passes as JSON."""

    theme: str

    def __getitem__(self, key):
        return vars(self)[key]

    def __iter__(self):
        return iter(vars(self))

    def __len__(self):
        return 1


class Customer(pydantic.BaseModel, extra="allow"):
    name: str = pydantic.Field(alias="Name")
    since: datetime | None = None
    status: Status = Status.OPEN
    _visits: int = 0

    @pydantic.field_validator("name")
    @classmethod
    def greeted(cls, name):
        return f"Dear {name}"

    def model_post_init(self, _):
        self._visits += 1


class Days(pydantic.RootModel[list[date]]):
    pass


@pydantic.dataclasses.dataclass
class Checked:
    count: int = pydantic.Field(default=1, gt=0)


ROUND_TRIP_VALUES = [
    UUID(int=7),
    DAY,
    date.min,
    datetime(2026, 3, 1, 12, 30, 5, 123456),
    datetime(2026, 3, 1, tzinfo=UTC),
    datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN),
    datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1),
    datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN),
    datetime(2026, 10, 25, 2, 30, fold=1),
    datetime(2026, 3, 1, tzinfo=timezone(timedelta(hours=5, seconds=1))),
    datetime(2026, 3, 1, tzinfo=timezone(timedelta(hours=1), "CET")),
    datetime.max.replace(tzinfo=ZoneInfo("UTC")),
    time(23, 59, 59, 1),
    time(7, tzinfo=BERLIN),
    time(7, tzinfo=UTC),
    timedelta.min,
    timedelta(microseconds=-1),
    Decimal("9.90"),
    Decimal("-0E+3"),
    Decimal("NaN"),
    Decimal("1." + "3" * 60),
    Colour.BLUE,
    Access.READ | Access.WRITE,
    Access(0),
    Address("<b>Elm</b>"),
    Parcel(Address("Elm", 2), at=Point(1), colours=frozenset({Colour.RED})),
    Box((1, [(), {2}], {"$date": b"\0"})),
    Price(1),
    Customer(Name="Ana", since=datetime(2026, 3, 1, tzinfo=BERLIN), more=(DAY,)),
    Days([DAY]),
    Checked(2),
    {"$uuid": "x", "day": DAY},
    [{"$uuid": "x"}, {"$dict": {"$date": "2026-03-01"}}, DAY],
    [1.0, True, None, -0.0, ["typed/1", {}], DAY],
]
