"""What handlers write."""

from django.db import models


class Entry(models.Model):
    id = models.BigAutoField(primary_key=True)
    what = models.CharField(max_length=50)

    def __str__(self):
        return self.what
