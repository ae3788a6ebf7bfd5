"""Answers Celery's remote commands from the tables."""

from collections.abc import Callable, Iterator
from itertools import batched
from typing import Any

from celery import states
from celery.utils.functional import maybe_list
from django.db import connections
from django.db.models import QuerySet

from django_backwave.client import discovery
from django_backwave.conf import jobs_database
from django_backwave.contrib.celery import project
from django_backwave.contrib.celery.messages import Message, tag_of
from django_backwave.core import celery
from django_backwave.core.states import PENDING, JobState
from django_backwave.logs import get_logger
from django_backwave.models import Job, Worker
from django_backwave.store import celery as store
from django_backwave.store.database import clock
from django_backwave.store.operate import actions
from django_backwave.store.operate import revoke as revoking
from django_backwave.store.reads.monitor import live_workers

logger = get_logger("celery")

#: The jobs that one transaction of a purge cancels, and the tasks of a revoke.
BATCH = 500


class NotSupported(Exception):
    """A feature of Celery that the broker backwave:// does not have."""


def _jobs() -> QuerySet[Job]:
    return Job.objects.using(jobs_database()).filter(schema=celery.SCHEMA)


def size(queue: str) -> int:
    """Return how many tasks of a queue are due."""
    using = jobs_database()
    if Job._meta.db_table not in connections[using].introspection.table_names():
        return 0  # a project's own system check may ask before the first migrate
    return _jobs().filter(queue=queue, state__in=PENDING, due_at__lte=clock.statement(using)).count()


def purge(queue: str) -> int:
    """Cancel the tasks that wait in a queue, and return how many those were."""
    waiting = list(_jobs().filter(queue=queue, state__in=PENDING).values_list("pk", flat=True))
    for ids in batched(waiting, BATCH):
        revoking.revoke(ids, actor="celery purge", using=jobs_database())
    return len(waiting)


def revoke(task_id: Any, *, terminate: bool = False, signal: object = None, **_: Any) -> None:
    """Cancel tasks. One that has started goes on, unless it is to be terminated."""
    if terminate and str(signal).upper().removeprefix("SIG") not in ("NONE", "TERM", "KILL", "15", "9"):
        raise NotSupported(
            f"backwave:// terminates a task by a kill, and can't send it {signal}. Leave it out."
        )
    cancel = actions.cancel if terminate else revoking.revoke
    for task_ids in batched(maybe_list(task_id) or (), BATCH):
        jobs = _jobs().filter(tags__key=celery.TAG, tags__value__in=[tag_of(each) for each in task_ids])
        tags = dict(jobs.values_list("pk", "tags__value"))
        if tags:
            cancel(list(tags), actor="celery revoke", using=jobs.db)
        for each in task_ids:
            if tag_of(each) not in tags.values():
                _revoke_without_job(each)


def _revoke_without_job(task_id: str) -> None:
    backend = project.app().backend
    if (state := project.state_of(backend, task_id)) == states.PENDING:  # as a later step of a chain is
        backend.mark_as_revoked(task_id, "revoked")
    elif state is None:
        line = "action=revoke_unknown task=%s: it has no job, and no result backend can keep the revoke"
        logger.warning(line, task_id)


def _described(jobs: QuerySet[Job], safe: bool) -> Iterator[tuple[Job, dict[str, Any]]]:
    for job in jobs.filter(name__in=list(project.app().tasks)).iterator():
        yield job, Message.of_row(job).request().info(safe=safe) | {"hostname": job.worker}


def _active(worker: Worker, _: list[Worker], safe: bool) -> list[dict[str, Any]]:
    jobs = _jobs().filter(state=JobState.RUNNING.value, worker=worker.name)
    started = store.started(list(jobs.values_list("pk", flat=True)), using=jobs.db)
    return [info for job, info in _described(jobs, safe) if started.get(job.pk) == job.attempt]


def _scheduled(worker: Worker, workers: list[Worker], safe: bool) -> list[dict[str, Any]]:
    """No worker holds a task that is due later, so the first one that serves its queue answers for it."""
    jobs = _jobs().filter(state=JobState.READY.value, due_at__gt=clock.statement(jobs_database()))
    queues = jobs.order_by().values_list("queue", flat=True).distinct()
    own = [
        queue for queue in queues if next((each for each in workers if each.serves(queue)), None) is worker
    ]
    return [
        {"eta": job.due_at.isoformat(), "priority": job.priority, "request": info}
        for job, info in _described(jobs.filter(queue__in=own), safe)
    ]


def _queues(worker: Worker, *_: object) -> list[dict[str, str]]:
    return [{"name": name} for name in worker.queues or project.app().amqp.queues if worker.serves(name)]


_REPLIES: dict[str, Callable[[Worker, list[Worker], bool], Any]] = {
    "active": _active,
    "active_queues": _queues,
    "ping": lambda *_: {"ok": "pong"},
    "registered": lambda worker, *_: [name for name in worker.names if not name.startswith("celery.")],
    "reserved": lambda *_: [],
    "revoke": lambda *_: {"ok": "revoked"},
    "scheduled": _scheduled,
    "stats": lambda worker, *_: {
        "pid": worker.pid,
        "pool": {"max-concurrency": worker.concurrency},
        "total": {},
    },
}


def answer(command: dict[str, Any]) -> list[dict[str, Any]]:
    """Carry out a remote command, and return the workers' replies if it wants any."""
    method, arguments = command["method"], command["arguments"]
    if method == "hello":  # a "celery worker" that drains the old broker looks for its neighbours
        return []
    if method not in _REPLIES or command.get("pattern"):
        raise NotSupported(
            f"backwave:// has no remote command {method!r}{' with a pattern' if method in _REPLIES else ''}. "
            f"It has: {', '.join(_REPLIES)}. Use the admin, or django_backwave.operations."
        )
    if method == "revoke":
        revoke(**arguments)
    if not command.get("reply_to"):
        return []
    if method in ("active", "scheduled"):
        discovery.discover_if_possible()
    workers = live_workers(using=jobs_database())
    named = {each.name: each for each in workers}
    if destination := command.get("destination"):
        # A health check asks for celery@$HOSTNAME: a worker of that host answers under that name.
        hosts = {each.host: each for each in workers}
        found = {name: named.get(name) or hosts.get(name.rpartition("@")[2]) for name in destination}
        named = {name: worker for name, worker in found.items() if worker is not None}
    safe = bool(arguments.get("safe"))
    return [{name: _REPLIES[method](worker, workers, safe)} for name, worker in named.items()]
