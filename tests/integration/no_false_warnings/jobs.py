"""Handlers that were once refused or warned of. A user stands for an order and for an assignee."""

from decimal import Decimal
from uuid import uuid4

from django.contrib.auth.models import User
from django.db import connections, transaction

from django_backwave import Limit, job

DAY = 24 * 3600


class CardDeclined(Exception):
    pass


@job(key="bill:{order}", takes_context=True, steps=["paid"], limit=Limit("bills", at_once=1, each="{order}"))
def bill(context, order):
    return context.receive("paid", timeout=DAY)


@job(takes_context=True, steps=["remind", "wait"])
def remind(context):
    assignee, reminded = User.objects.get(is_staff=True), []
    for n in range(3):
        reminded.append(context.step(f"remind:{n}", str, assignee))
        context.sleep(f"wait:{n}", DAY)
    return reminded


@job(takes_context=True, steps=["audit", "token", "price", "wait"])
def audit(context, order):
    context.step("audit", str, order.is_staff)
    context.step("token", str, uuid4())
    context.step("price", Decimal, "9.90")
    context.sleep("wait", DAY)


@job(takes_context=True, steps=["copy"])
def import_customers(context):
    with transaction.atomic(using="legacy"), connections["legacy"].cursor() as cursor:
        cursor.execute("SELECT id, name FROM customers")
        for id, name in cursor.fetchall():
            context.step(f"copy:{id}", User.objects.create, username=name, atomic=True)


@job(key="charge:{payment_id}", discard_on=CardDeclined)
def charge(payment_id):
    raise CardDeclined


@job(key="mail:{order}")
def mail(order): ...
