"""The ledger and the stock: what atomic jobs write."""

from django.db import models


class Line(models.Model):
    """One line that an atomic job has written. Nothing keeps a second one out: that would hide it."""

    job_id = models.UUIDField()
    attempt = models.PositiveIntegerField()

    def __str__(self) -> str:
        return f"{self.job_id} #{self.attempt}"


class Stock(models.Model):
    """The one row that all sales change, so that an open transaction of one of them blocks the others."""

    sold = models.PositiveIntegerField(default=0)

    def __str__(self) -> str:
        return f"{self.sold} sold"
