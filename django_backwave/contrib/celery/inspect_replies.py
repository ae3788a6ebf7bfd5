"""Builds the workers' replies to Celery's remote commands, such as ``inspect active``, from the tables."""

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple

from celery.worker.control import registered
from django.db.models import QuerySet

from django_backwave.client.start_estimate import estimate_start
from django_backwave.conf import jobs_database
from django_backwave.contrib.celery import project
from django_backwave.contrib.celery.messages import Message
from django_backwave.core.states import JobState
from django_backwave.models import Job, Worker
from django_backwave.store.database import clock
from django_backwave.store.reads.lookups import live_workers
from django_backwave.store.running import celery_marks as store

_RUSAGE_KEYS = (
    *("utime", "stime", "maxrss", "ixrss", "idrss", "isrss", "minflt", "majflt", "nswap", "inblock"),
    *("oublock", "msgsnd", "msgrcv", "nsignals", "nvcsw", "nivcsw"),
)


class _WorkerReplyContext(NamedTuple):
    """The context for one live worker's reply to a remote command."""

    worker: Worker
    workers: list[Worker]
    jobs: QuerySet[Job]
    arguments: dict[str, Any]


def _jobs_with_request_info(
    jobs: QuerySet[Job], context: _WorkerReplyContext
) -> Iterator[tuple[Job, dict[str, Any]]]:
    safe = bool(context.arguments.get("safe"))
    for job in jobs.filter(name__in=list(project.app().tasks)).iterator():
        yield job, Message.from_job(job).request().info(safe=safe) | {"hostname": context.worker.name}


def _claimed_tasks(context: _WorkerReplyContext) -> list[tuple[str, dict[str, Any]]]:
    """Return the tasks that a worker holds, each with Celery's state: "active" or "reserved"."""
    jobs = context.jobs.filter(state=JobState.RUNNING.value, worker=context.worker.name)
    ids = list(jobs.values_list("pk", flat=True))
    started, first_at = (
        store.last_started_attempts(ids, using=jobs.db),
        store.first_started_at(ids, using=jobs.db),
    )

    def active_task_info(job: Job) -> dict[str, Any]:
        # ``started_at`` stays empty until the worker's next heartbeat, so estimate the start until then.
        earliest = max(filter(None, (first_at[job.pk], job.due_at)))
        since = job.started_at or estimate_start(
            job, earliest=earliest, worker_seen_at=context.worker.seen_at
        )
        acks_late = project.app().tasks[job.name].acks_late
        return {
            "time_start": since.timestamp(),
            "acknowledged": not acks_late,
            "worker_pid": context.worker.pid,
        }

    return [
        ("active", info | active_task_info(job)) if started.get(job.pk) == job.attempt else ("reserved", info)
        for job, info in _jobs_with_request_info(jobs, context)
    ]


def _build_scheduled_reply(context: _WorkerReplyContext) -> list[dict[str, Any]]:
    """Return the reply to ``inspect scheduled``: the tasks that are due later.

    No worker has claimed such tasks. To list each task once, only the first worker of its queue reports it.
    """
    worker, workers, jobs, *_ = context
    jobs = jobs.filter(state=JobState.READY.value, due_at__gt=clock.statement_time(jobs.db))
    queues = jobs.order_by().values_list("queue", flat=True).distinct()
    own_queues = [
        queue for queue in queues if next((each for each in workers if each.serves(queue)), None) is worker
    ]
    return [
        {"eta": job.due_at.isoformat(), "priority": job.priority, "request": info}
        for job, info in _jobs_with_request_info(jobs.filter(queue__in=own_queues), context)
    ]


def _build_query_task_reply(context: _WorkerReplyContext) -> dict[str, Any]:
    found = [
        *_claimed_tasks(context),
        *(("scheduled", each["request"]) for each in _build_scheduled_reply(context)),
    ]
    return {info["id"]: [state, info] for state, info in found}


def _build_active_queues_reply(context: _WorkerReplyContext) -> list[dict[str, Any]]:
    worker, known = context.worker, project.app().amqp.queues
    names = filter(worker.serves, worker.queues or known)
    return [(known.get(name) or known.new_missing(name)).as_dict(recurse=True) for name in names]


def _build_registered_reply(context: _WorkerReplyContext) -> list[str]:
    """Return a worker's task names, with options such as ``[rate_limit=1/m]`` for tasks in this process."""
    lines = registered(SimpleNamespace(app=project.app()), **context.arguments)
    known = {line.partition(" [")[0]: line for line in lines}
    names = {name for name in context.worker.names if not name.startswith("celery.")}
    return [known.get(name, name) for name in sorted(names | {n for n in known if n.startswith("celery.")})]


def _build_stats_reply(context: _WorkerReplyContext) -> dict[str, Any]:
    """Return the reply to ``inspect stats``.

    Values that are unknown here get empty placeholders, because dashboards expect all of Celery's keys.
    """
    worker = context.worker
    writes = {"total": 0, "inqueues": {"total": 0, "active": 0}}
    unknown = {
        **dict.fromkeys(("implementation", "max-tasks-per-child"), "N/A"),
        "put-guarded-by-semaphore": False,
        "writes": writes | dict.fromkeys(("avg", "all", "raw", "strategy"), ""),
    }
    broker = project.app().connection_for_read("backwave://").info()
    del broker["password"]
    return {
        "pid": worker.pid,
        "uptime": round((worker.seen_at - worker.started_at).total_seconds()),
        "pool": {"max-concurrency": worker.concurrency, "processes": [], "timeouts": [0, 0], **unknown},
        "broker": broker | {"hostname": "", "userid": "", "virtual_host": ""},
        "prefetch_count": 0,
        "clock": "0",
        "total": {},
        "rusage": dict.fromkeys(_RUSAGE_KEYS, 0),
    }


REPLY_BUILDERS: dict[str, Callable[[_WorkerReplyContext], Any]] = {
    "active": lambda context: [info for state, info in _claimed_tasks(context) if state == "active"],
    "active_queues": _build_active_queues_reply,
    "ping": lambda _: {"ok": "pong"},
    "query_task": _build_query_task_reply,
    "registered": _build_registered_reply,
    "reserved": lambda context: [info for state, info in _claimed_tasks(context) if state == "reserved"],
    "revoke": lambda _: {"ok": "revoked"},
    "scheduled": _build_scheduled_reply,
    "stats": _build_stats_reply,
}


def collect_worker_replies(command: dict[str, Any], jobs: QuerySet[Job]) -> list[dict[str, Any]]:
    """Return the reply of each live worker that a command addresses. ``jobs``: the jobs that it is about."""
    method, arguments = command["method"], command["arguments"]
    workers = live_workers(using=jobs_database())
    named = {each.name: each for each in workers}
    if destination := command.get("destination"):
        # Health checks address a worker as celery@$HOSTNAME, so match a worker without -n by the host part.
        named |= {each.celery_name: each for each in workers if each.celery_name}
        hosts = {each.host: each for each in workers if not each.celery_name}
        found = {name: named.get(name) or hosts.get(name.rpartition("@")[2]) for name in destination}
        named = {name: worker for name, worker in found.items() if worker is not None}
    return [
        {name: REPLY_BUILDERS[method](_WorkerReplyContext(each, workers, jobs, arguments))}
        for name, each in named.items()
    ]
