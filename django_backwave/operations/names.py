"""Lists the known queues and job names, which are used to detect typos in an operator's input."""

from django_backwave.client import discovery, registry
from django_backwave.compat import task_backends
from django_backwave.core import bridge
from django_backwave.core.text.user_input import TypedName, without_comma_lists
from django_backwave.logs import get_logger
from django_backwave.store.reads import lookups

logger = get_logger("names")

#: The maximum number of (queue, priority) pairs to read when listing the queues with ready jobs. They are
#: read by a recursive query with one step per pair, and MySQL aborts such a query at 1,000 steps.
MAX_QUEUE_PRIORITY_PAIRS = 900


def known_queues(using: str) -> set[str]:
    """Return the queues that have ready jobs, and those that workers, code or settings name."""
    workers = lookups.live_workers(using=using)
    served = (queue for worker in workers for queue in without_comma_lists(worker.queues or ()))
    return {*queues_in_use(using), *served}


def queues_in_use(using: str) -> set[str]:
    """Return the queues that have ready jobs, and those that code or settings name."""
    pairs = lookups.ready_queue_priorities(limit=MAX_QUEUE_PRIORITY_PAIRS, using=using)
    return {*(queue for queue, _ in pairs), *declared_queues()}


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


def warn_if_unknown(name: TypedName, kind: str, advice: str = "check the spelling") -> str:
    """Log a warning about an unknown queue, job name or state, and return the name."""
    if not name.known:
        advice = f"did you mean {name.nearest!r}?" if name.nearest else advice
        logger.warning("action=unknown_name kind=%s value=%s: %s", kind, name.text, advice)
    return name.text
