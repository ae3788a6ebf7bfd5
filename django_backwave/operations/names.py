"""Lists the known queues, job names and limits, which are used to detect typos in an operator's input."""

from contextlib import suppress

from django.db import OperationalError
from django.db.models import Q
from django.tasks import task_backends

from django_backwave import conf
from django_backwave.client import discovery, limits, registry
from django_backwave.core import bridge
from django_backwave.core.limiting.limits import limit_of
from django_backwave.core.text.user_input import (
    TypedName,
    clean_input,
    look_up_exact_name,
    without_comma_lists,
)
from django_backwave.exceptions import InvalidJob
from django_backwave.logs import get_logger
from django_backwave.models import Job
from django_backwave.monitoring.reads.job_list import lane_condition
from django_backwave.monitoring.reads.waits.limits import limit_rows
from django_backwave.store.database.unresponsive import fail_if_unresponsive
from django_backwave.store.reads import lookups

logger = get_logger("names")

#: The maximum number of (queue, priority) pairs to read when listing the queues with ready jobs. They are
#: read by a recursive query with one step per pair, and MySQL aborts such a query at 1,000 steps.
MAX_QUEUE_PRIORITY_PAIRS = 900

_UNKNOWN_CLAUSES = {
    "name": "no handler, live worker or job has the name",
    "queue": "no handler, setting, live worker, pause or job has the queue",
    "limit": "no handler, worker or job has the limit",
}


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


def look_up_target(kind: str, typed: str, using: str) -> TypedName:
    """Look up a queue or job name that an operator typed: as it is, and then without quotes and spaces.

    A name is also known if only stored jobs have it, in any shard, as after its handler was removed.
    """
    known, cleaned = known_targets(kind, using), clean_input(typed) or typed
    for text in dict.fromkeys([typed, cleaned]):
        if text in known or _is_stored(kind, text, using):
            return TypedName(text, known=True)
    return look_up_exact_name(cleaned, known)


def look_up_lane(typed: str, using: str) -> TypedName:
    """Look up "limit/tenant" or "limit" like ``look_up_target``. Return only the limit if that is unknown.

    Any tenant passes, because tenants come from data.
    """
    discovery.discover_ignoring_errors()
    declared = (each.name for task in registry.tasks() for each in limits.for_task(task) if each.name)
    known = {*declared, *limit_rows(using=using).values_list("pk", flat=True)}
    cleaned = clean_input(typed) or typed
    for text in dict.fromkeys([typed, cleaned]):
        if limit_of(text) in known or _is_stored("limit", limit_of(text), using):
            return TypedName(text, known=True)
    return look_up_exact_name(limit_of(cleaned), known)


def _is_stored(kind: str, text: str, using: str) -> bool:
    column = "queue" if kind == "queue" else "name"
    jobs = Job.objects.filter(lane_condition(text) if kind == "limit" else Q((column, text)))
    if jobs.using(using).exists():
        return True
    for alias in conf.all_job_databases() if conf.shards() else ():
        with suppress(OperationalError), fail_if_unresponsive(alias):  # one shard's outage stops no other
            if alias != using and jobs.using(alias).exists():
                return True
    return False


def describe_unknown(kind: str, name: TypedName) -> tuple[str, str]:
    """Return the clause that says that nothing has this job name, queue or limit, and a line of advice."""
    advice = f"Did you mean {name.nearest!r}?" if name.nearest else "Check the spelling."
    return f"{_UNKNOWN_CLAUSES[kind]} {name.text!r}", advice


def check_pause_target(kind: str, target: TypedName, using: str) -> None:
    """Raise InvalidJob if a pause would stop nothing, although it seems to.

    An unknown queue passes, because a project may make the names of its queues from data.
    """
    if target.text == "*":
        what = "queue" if kind == "queue" else "job name"
        raise InvalidJob(f"Nothing was paused, because '*' is not a pattern. Pause each {what} by itself.")
    if kind != "queue" and not target.known and not _is_stored(kind, target.text, using):
        problem, advice = describe_unknown("name", target)
        raise InvalidJob(
            f"Nothing was paused, because {problem}. {advice} "
            "Pause a new job name after its code is deployed."
        )


def warn_if_unknown(name: TypedName, kind: str) -> str:
    """Log a warning about an unknown queue or job name, and return the name."""
    if not name.known:
        advice = f"did you mean {name.nearest!r}?" if name.nearest else "check the spelling"
        logger.warning("action=unknown_name kind=%s value=%s: %s", kind, name.text, advice)
    return name.text
