"""Uses of a job, right and wrong. A checker must object to exactly the lines that end in `# wrong`."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, assert_type

from django.contrib.auth.models import Group, User

from django_backwave import Backoff, JobContext, JobHandle, JobResult, job

if TYPE_CHECKING:
    from django_backwave.client.jobs import BackWaveTask


@job
def add(a: int, b: int = 0) -> int:
    return a + b


@job(queue_name="mail", max_attempts=5, backoff=Backoff(base=1), timeout=timedelta(minutes=1))
def greet(name: str, *, loud: bool = False) -> str:
    return name.upper() if loud else name


@job(takes_context=True, atomic=True)
def book(context: JobContext, order_id: int, *, copy: bool = False) -> None:
    context.raise_if_stopped()


@job
async def fetch(url: str) -> str:
    return url


@dataclass
class Address:
    street: str


@job(types=[Address, bytes])
def ship(to: Address, due: date, amount: Decimal) -> None: ...


@job(types=["Address"])  # wrong
def with_a_name_for_a_class() -> None: ...


@job(max_atempts=3)  # wrong
def misspelt() -> None: ...


@job(max_attempts="3")  # wrong
def of_another_type() -> None: ...


@job(takes_context=True)  # wrong
def without_context(order_id: int) -> None: ...


def right() -> None:
    assert_type(add.enqueue(1), JobResult)
    add.enqueue(1, 2)
    ship.enqueue(Address("Elm"), date.min, Decimal(1))
    add.enqueue(a=1, b=2)
    add.using(priority=5, run_after=None, max_attempts=2).enqueue(1)
    greet.enqueue("Ada", loud=True)
    book.enqueue(7, copy=True)
    fetch.enqueue("https://example.org")
    assert_type(add.get_result("id"), JobResult)
    assert_type(add.enqueue(1).handle, JobHandle)
    assert_type(JobHandle.loads(add.enqueue(1).dumps()).get_result(), JobResult)
    add.enqueue(1).wait(timeout=timedelta(seconds=5))
    anything: list[BackWaveTask] = [add, greet, book, fetch]
    for one in anything:
        one.enqueue("whatever", it=1)


async def right_in_a_coroutine() -> None:
    assert_type(await add.aenqueue(1), JobResult)
    await add.using(priority=1).aenqueue(1, b=2)
    await (await add.aenqueue(1)).await_(timeout=5)


def wrong() -> None:
    add.enqueue()  # wrong
    ship.enqueue({"street": "Elm"}, date.min, Decimal(1))  # wrong
    ship.enqueue(Address("Elm"), "2026-03-01", Decimal(1))  # wrong
    ship.prepare(Address("Elm"), date.min, 9.9)  # wrong
    add.enqueue("1")  # wrong
    add.enqueue(1, 2, 3)  # wrong
    add.enqueue(1, c=3)  # wrong
    greet.enqueue("Ada", True)  # wrong
    greet.using(queue_name="x").enqueue(1)  # wrong
    book.enqueue("7")  # wrong
    book.enqueue(None, 7)  # wrong
    fetch.enqueue(7)  # wrong
    add.using(max_atempts=3)  # wrong


async def wrong_in_a_coroutine() -> None:
    await add.aenqueue("1")  # wrong


def mail_user(user: User) -> None: ...


def mail_users(users: list[User]) -> None: ...


async def amail_user(user: User) -> None: ...


def loops(context: JobContext) -> None:
    assert_type(context.each("mail", User.objects.filter(is_active=True), mail_user, atomic=True), int)
    context.each("mail", User.objects, lambda user: assert_type(user, User))
    context.each_batch("mail", User.objects.all(), mail_users, batch_size=10)
    context.each("mail", Group.objects.all(), mail_user)  # wrong
    context.each("mail", Group.objects, mail_user)  # wrong
    context.each("mail", User.objects.all(), mail_users)  # wrong
    context.each("mail", User.objects.values("pk"), mail_user)  # wrong
    context.each("mail", User.objects.all(), greet.enqueue)  # wrong
    context.each_batch("mail", Group.objects.all(), mail_users)  # wrong
    context.each_batch("mail", User.objects.all(), mail_user)  # wrong


async def loops_in_a_coroutine(context: JobContext) -> None:
    assert_type(await context.aeach("mail", User.objects.all(), amail_user), int)
    await context.aeach_batch("mail", User.objects.all(), mail_users)
    await context.aeach("mail", Group.objects.all(), amail_user)  # wrong
    await context.aeach_batch("mail", Group.objects.all(), mail_users)  # wrong
