"""What both ``why()`` and the rules of monitoring say of a wait, so that they can't disagree."""

from collections.abc import Sequence

from django_backwave.base.wordings import reason
from django_backwave.core.bounds import LATE
from django_backwave.core.bridge import DELIVER, PUBLISH
from django_backwave.models import Worker
from django_backwave.reasons import Reason

#: Seconds for which a limited job still counts as unroutable once it is due again. After that it only waits
#: for its limit, and whether a worker can run it is unknown until its next start.
UNROUTABLE_IN_LANE = 30.0

#: The wording for each of the package's own jobs that is put off, and so never due for long, in an outage.
PUT_OFF = {DELIVER: "undelivered", PUBLISH: "unsent"}


def unserved(workers: Sequence[Worker], queue: str, name: str) -> Reason | None:
    """Say why none of the live workers can run a job."""
    serving = [each for each in workers if each.serves(queue)]
    if not serving:
        return reason("queue-unserved", queue=queue)
    if any(name in each.names for each in serving):
        return None
    elsewhere = any(name in each.names for each in workers)
    return reason("name-unknown/here" if elsewhere else "name-unknown", queue=queue, name=name)


def unleased(workers: Sequence[Worker]) -> list[Reason]:
    """Name the handlers that have kept a slot for long after their attempts ended, the longest first."""
    found = [
        reason("slot-kept", worker=worker.name, job=each.job, name=each.name, seconds=each.seconds)
        for worker in workers
        for each in worker.unleased_handlers
        if each.seconds > LATE
    ]
    return sorted(found, key=lambda each: -each.values["seconds"])
