"""The stock of docs/failures.md."""

from django.db import models


class Stock(models.Model):
    item = models.CharField(max_length=20, primary_key=True)
    pieces = models.IntegerField()

    def __str__(self) -> str:
        return f"{self.pieces} of {self.item}"
