"""Lists the known queues and job names, which are used to detect typos in an operator's input."""

from django_backwave.client import discovery, registry
from django_backwave.compat import task_backends
from django_backwave.core import bridge
from django_backwave.core.text.user_input import TypedName, without_comma_lists
from django_backwave.exceptions import InvalidJob
from django_backwave.logs import get_logger
from django_backwave.models import Job
from django_backwave.store.reads import lookups

logger = get_logger("names")

#: The maximum number of (queue, priority) pairs to read when listing the queues with ready jobs. They are
#: read by a recursive query with one step per pair, and MySQL aborts such a query at 1,000 steps.
MAX_QUEUE_PRIORITY_PAIRS = 900


def known_queues(using: str) -> set[str]:
    """Return the queues that have ready jobs, and those that workers, code or settings name."""
    pairs = lookups.ready_queue_priorities(limit=MAX_QUEUE_PRIORITY_PAIRS, using=using)
    workers = lookups.live_workers(using=using)
    served = (queue for worker in workers for queue in without_comma_lists(worker.queues or ()))
    return {*(queue for queue, _ in pairs), *declared_queues(), *served}


def declared_queues() -> set[str]:
    """Return the queues that code or settings name."""
    discovery.discover_ignoring_errors()
    return {
        *bridge.QUEUES,
        *(task.queue_name for task in registry.tasks()),
        *discovery.celery_queues(),
        *(queue for alias in task_backends.settings.values() for queue in alias.get("QUEUES") or ()),
    }


def known_names(using: str) -> set[str]:
    """Return the job names that this code or a live worker defines."""
    discovery.discover_ignoring_errors()
    workers = lookups.live_workers(using=using)
    return {*registry.served_names(), *(name for worker in workers for name in worker.names)}


def known_targets(kind: str, using: str) -> set[str]:
    """Return the known queues if ``kind`` is "queue", and otherwise the known job names."""
    return known_queues(using) if kind == "queue" else known_names(using)


def check_pause_target(kind: str, target: TypedName, using: str) -> None:
    """Raise InvalidJob if a pause would stop nothing, although it seems to.

    An unknown queue passes, because a project may make the names of its queues from data.
    """
    if target.text == "*":
        what = "queue" if kind == "queue" else "job name"
        raise InvalidJob(f"Nothing was paused, because '*' is not a pattern. Pause each {what} by itself.")
    if (
        kind != "queue"
        and not target.known
        and not Job.objects.using(using).filter(name=target.text).exists()
    ):
        advice = f"Did you mean {target.nearest!r}?" if target.nearest else "Check the spelling."
        raise InvalidJob(
            f"Nothing was paused, because no handler, live worker or job has the name {target.text!r}. "
            f"{advice} Pause a new job name after its code is deployed."
        )


def warn_if_unknown(name: TypedName, kind: str) -> str:
    """Log a warning about an unknown queue or job name, and return the name."""
    if not name.known:
        advice = f"did you mean {name.nearest!r}?" if name.nearest else "check the spelling"
        logger.warning("action=unknown_name kind=%s value=%s: %s", kind, name.text, advice)
    return name.text
