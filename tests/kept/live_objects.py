"""Objects that users cache with their queries or their backend, so that they can't be compared as values."""

from unittest import mock
from uuid import UUID

PARENT_ID = UUID("0194e5c0-0000-7000-8000-000000000001")
CHILD_ID = UUID("0194e5c0-0000-7000-8000-000000000002")


def create_parent_and_child():
    """Enqueue two jobs with fixed ids, and return the child's result."""
    from tests.api.handlers import echo

    with mock.patch("django_backwave.client.enqueue.new_jobs.new_id", side_effect=[PARENT_ID, CHILD_ID]):
        return echo.using(after=[echo.enqueue("parent")]).enqueue("child")


def make_live_objects():
    """Return the objects by name. The database must have no jobs yet."""
    from django_backwave.core.protocol import StopReason
    from django_backwave.exceptions import Stopped
    from django_backwave.models import Job, Lease

    child = create_parent_and_child()
    return {
        "stop_reason": Stopped(StopReason.TIMEOUT).reason,
        "parents": child.parents(),
        "backend": child.task.get_backend(),
        "jobs": Job.objects.filter(queue="default").order_by("pk"),
        "leases": Lease.objects.all(),
    }
