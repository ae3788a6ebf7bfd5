"""Records when a worker last ran, for the threshold ``max_without_worker``.

A worker deletes its own row at a clean exit. So it leaves the time in a second row of the alerts' table.
"""

from datetime import datetime

from django_backwave.models import Alert, Worker
from django_backwave.models.alert import LAST_WORKER_EXIT_ID
from django_backwave.models.fields import timestamp_order
from django_backwave.store.database import clock
from django_backwave.store.database.upsert import upsert


def record_worker_exit(*, using: str, now: datetime | None = None) -> None:
    """Record that a worker has been alive until now."""
    upsert(Alert, [Alert(LAST_WORKER_EXIT_ID, looked_at=clock.read(using, now))], ["looked_at"], using=using)


def read_last_signs_of_life(*, using: str) -> list[datetime]:
    """Return the time of the last recorded exit, and the last report of a worker that has not exited."""
    exits = Alert.objects.using(using).filter(pk=LAST_WORKER_EXIT_ID).values_list("looked_at", flat=True)
    workers = Worker.objects.using(using).only("seen_at").readable()
    reports = workers.order_by(timestamp_order("seen_at", descending=True)).values_list("seen_at", flat=True)
    return [at for at in (*exits, *reports[:1]) if at is not None]
