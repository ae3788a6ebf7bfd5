"""Handlers with each kind of parameter, for the form that enqueues by hand."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING, Literal

from django.db.models import TextChoices
from django.tasks import task

from django_backwave import job
from tests.app.models import Entry

if TYPE_CHECKING:
    from uuid import UUID

calls = []


class Size(Enum):
    SMALL = 1
    LARGE = 2


class Format(TextChoices):
    PDF = "pdf", "Printable"


@dataclass
class Address:
    town: str


@job(takes_context=True)
def typed(
    context,
    count: int,
    note: str = "none",
    *,
    price: Decimal | None = None,
    urgent: bool = True,
    day: date | None = None,
    at: datetime | None = None,
    size: Size = Size.SMALL,
    kind: Format | None = None,
    entry: Entry | None = None,
    to: Address | None = None,
    extra=None,
):
    calls.append({name: value for name, value in locals().items() if name != "context"})


@job
def spread(first: int | None, second: int = 2, /, *rest, named: str = "", **more):
    calls.append((first, second, rest, named, more))


@job
def narrow(ids: list[int], side: Literal["a", "b"] = "a", limit: int | None = 100): ...


@job
def wide(region: Literal["all"] | str, counts: OrderedDict[str, int]): ...


@job
def reimport(notify=True, size=5, voucher: UUID | None = None, note: str | None = "x", options=None):
    calls.append((notify, size, voucher, note, options))


@job
def pause(size=Size.SMALL, span: timedelta = timedelta(), gaps: list[int | None] | None = None):
    calls.append((size, span, gaps))


@job(key="total", on_conflict="replace", unique_for="pending", takes_context=True)
def total(context):
    return [parent.output for parent in context.parents()]


@job(key="sync:{order_id}")
def keyed(order_id: int): ...


@job(key="index", on_conflict="replace")
def replacing(version: int): ...


@job(key="only", on_conflict="reject")
def rejecting(): ...


@task
def plain(count: int, day: date):
    calls.append((count, day))


def trace(task):
    calls.append("traced")
    return {"tenant": "admin", "trace": len(calls)}
