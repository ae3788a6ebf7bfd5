"""The application's own tables, for jobs that read and write. Only `apps.workloads` creates them."""

from __future__ import annotations

from django.db import models

ACCOUNT_COUNT = 1000


class Account(models.Model):
    """A row that jobs read and update."""

    name = models.CharField(max_length=50, default="somebody")
    balance = models.IntegerField(default=0)

    def __str__(self) -> str:
        return self.name


class Charge(models.Model):
    """A row that a loop inserts. It has no foreign key, so that the insert is as cheap as it can be."""

    account_id = models.BigIntegerField()

    def __str__(self) -> str:
        return str(self.account_id)


class Voucher(models.Model):
    """A row whose key is no automatic integer, so that a loop first lists the keys."""

    id = models.UUIDField(primary_key=True)

    def __str__(self) -> str:
        return str(self.pk)


def increment_balance(number: int) -> None:
    """Read one row and write it; jobs that run at the same time have different rows."""
    account = Account.objects.get(pk=number % ACCOUNT_COUNT + 1)
    account.balance += 1
    account.save(update_fields=["balance"])


async def aincrement_balance(number: int) -> None:
    """Do the same with Django's async ORM."""
    account = await Account.objects.aget(pk=number % ACCOUNT_COUNT + 1)
    account.balance += 1
    await account.asave(update_fields=["balance"])
