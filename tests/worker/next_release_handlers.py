"""The handler that an older version of the code did not have yet."""

from django_backwave import job


@job(name="tests.worker.handlers.added_in_next_release")
def added_in_next_release() -> str:
    """Run at last."""
    return "routed"
