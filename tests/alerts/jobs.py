"""A job for real workers."""

from django_backwave import job
from tests.app.models import Entry


@job(name="alerts.count")
def count():
    return Entry.objects.count()
