"""The application's own rows."""

from django.db import models


class Order(models.Model):
    ref = models.CharField(max_length=40, primary_key=True)
    version = models.IntegerField(default=0)

    def __str__(self) -> str:
        return self.ref


class Entry(models.Model):
    """It has no unique index, because a second effect must be seen."""

    ref = models.CharField(max_length=40)
    kind = models.CharField(max_length=10)

    def __str__(self) -> str:
        return f"{self.ref} {self.kind}"
