"""Implements Celery's remote control commands on top of the database tables."""

import re
from base64 import b64encode
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from operator import attrgetter
from typing import Any
from uuid import UUID

from celery import states
from celery.utils.functional import maybe_list
from django.db import DatabaseError, InterfaceError, connections
from django.db.models import Q, QuerySet
from kombu.utils import json
from kombu.utils.encoding import ensure_bytes

from django_backwave import shards
from django_backwave.base import tenants
from django_backwave.base.timestamps import to_utc
from django_backwave.client import discovery, placement
from django_backwave.conf import jobs_database
from django_backwave.contrib.celery import project, silent_workers
from django_backwave.contrib.celery import revoke as revoking
from django_backwave.contrib.celery.inspect_replies import REPLY_BUILDERS, collect_worker_replies
from django_backwave.contrib.celery.messages import Message, task_id_tag
from django_backwave.core import celery
from django_backwave.core.states import PENDING, UNFINISHED
from django_backwave.core.text.user_input import SHORT_ID_LENGTH
from django_backwave.logs import get_logger
from django_backwave.models import Job
from django_backwave.store.common import job_tenants
from django_backwave.store.database import clock
from django_backwave.store.database.sqlite_write_lock import take_sqlite_write_lock
from django_backwave.store.database.unresponsive import fail_if_unresponsive
from django_backwave.store.operate import actions

logger = get_logger("celery")

#: The number of jobs per transaction in a purge, and of tasks per batch in a revoke.
BATCH_SIZE = 500


class NotSupported(Exception):
    """A feature of Celery that the broker backwave:// does not have."""


def _celery_jobs() -> QuerySet[Job]:
    return Job.objects.using(jobs_database()).filter(job_tenants.belongs_to_current(), schema=celery.SCHEMA)


def _due_jobs(queue: str) -> QuerySet[Job]:
    return _celery_jobs().filter(
        queue=queue, state__in=PENDING, due_at__lte=clock.statement_time(jobs_database())
    )


def _call_on_each_shard[Result](function: Callable[[], Result]) -> list[Result]:
    """Call a function once per shard. If a shard is unreachable, raise its error after trying the others."""
    found, errors = [], []
    for alias in placement.databases_to_search():
        try:
            with shards.in_database(alias), fail_if_unresponsive(alias):
                found.append(function())
        except (DatabaseError, InterfaceError) as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return found


def count_due_tasks(queue: str) -> int:
    """Return how many tasks of a queue are due."""
    return sum(_call_on_each_shard(partial(_count_due_in_shard, queue)))


def _count_due_in_shard(queue: str) -> int:
    return _due_jobs(queue).count() if _has_job_table() else 0


def _has_job_table() -> bool:
    """Whether the table exists. A project's own system check may ask before the first migrate."""
    with tenants.activated(None):  # django-tenants lists only the current schema's tables
        return Job._meta.db_table in connections[jobs_database()].introspection.table_names()


def list_due_messages(queue: str) -> list[bytes]:
    """Return a queue's due tasks in the format of Celery's Redis list, the newest first."""
    return [
        _to_redis_message(job)
        for due in _call_on_each_shard(lambda: _due_jobs(queue).order_by("-pk"))
        for job in due.iterator()
    ]


def get_due_message(queue: str, index: int) -> bytes | None:
    """Return one due task as Redis's LINDEX does: 0 is the newest, -1 the oldest, and None is no task."""
    newest_first = index >= 0
    offset = index if newest_first else -index - 1
    # By the id alone, the database might walk its primary key through all finished jobs.
    order = ("enqueued_at", "pk")

    def read_first_jobs() -> list[Job]:
        jobs = _due_jobs(queue).order_by(*order)
        return list((jobs.reverse() if newest_first else jobs)[: offset + 1]) if _has_job_table() else []

    found = [job for jobs in _call_on_each_shard(read_first_jobs) for job in jobs]
    found.sort(key=attrgetter(*order), reverse=newest_first)
    return _to_redis_message(found[offset]) if offset < len(found) else None


def _to_redis_message(job: Job) -> bytes:
    message = Message.from_job(job)
    stored = {
        "body": b64encode(ensure_bytes(message.body)).decode(),
        "content-type": message.content_type,
        "headers": message.headers,
        "properties": message.properties | {"body_encoding": "base64"},
        # pretix computes a queue's delay from this key, and counts from 1970 without it.
        "created": to_utc(max(job.enqueued_at, job.due_at)).timestamp(),
    }
    return str(json.dumps(stored)).encode()


def purge(queue: str) -> int:
    """Cancel the tasks that wait in a queue, and return their number."""
    return sum(_call_on_each_shard(partial(_purge_in_shard, queue)))


def _purge_in_shard(queue: str) -> int:
    take_sqlite_write_lock(jobs_database())
    jobs = _celery_jobs().filter(queue=queue, state__in=PENDING)
    is_delayed = Q(due_at__gt=clock.statement_time(jobs_database()))
    waiting = dict(jobs.annotate(is_delayed=is_delayed).values_list("pk", "is_delayed"))
    for ids in batched(waiting, BATCH_SIZE):
        revoking.revoke(ids, actor="celery purge", using=jobs_database())
    if delayed := sum(waiting.values()):
        logger.warning(
            "action=delayed_tasks_purged queue=%s count=%s: the purge has also cancelled delayed tasks and "
            "retries, which the queue's length doesn't count. To get them back, requeue them in the admin",
            queue,
            delayed,
        )
    return len(waiting)


def revoke(task_id: Any, *, terminate: bool = False, signal: object = None, **_: Any) -> None:
    """Cancel tasks. A task that has started keeps running, unless ``terminate`` is set."""
    if terminate and str(signal).upper().removeprefix("SIG") not in ("NONE", "TERM", "KILL", "15", "9"):
        raise NotSupported(
            f"backwave:// terminates a task by a kill, and can't send it {signal}. Leave it out."
        )
    for task_ids in batched(maybe_list(task_id) or (), BATCH_SIZE):
        unknown = _call_on_each_shard(partial(_revoke_in_shard, task_ids, terminate=terminate))
        for each in task_ids:
            if all(each in unknown_in_shard for unknown_in_shard in unknown):
                _revoke_in_result_backend(each)


def _revoke_in_shard(task_ids: Sequence[Any], *, terminate: bool) -> list[Any]:
    """Cancel the tasks that have a job in the current database, and return the ids of the other tasks."""
    take_sqlite_write_lock(jobs_database())
    # A cancel that is carried out after the commit would miss a retry that the task has enqueued by then.
    cancel = actions.cancel_directly if terminate else revoking.revoke
    known = set(_jobs_of_tasks(task_ids).values_list("tags__value", flat=True))
    others = [each for each in task_ids if task_id_tag(each) not in known]
    by_job = _task_ids_by_job_id(others)
    known |= set(by_job.values())
    jobs, seen = _jobs_of_tasks(known), set[UUID]()
    # Repeat until no new job appears, because a task may enqueue its retry as a new job while the cancel
    # is waiting for a row lock.
    while ids := set(jobs.values_list("pk", flat=True)) - seen:
        cancel(list(ids), actor="celery revoke", using=jobs_database())
        seen |= ids
    silent_workers.store_revoked_results(seen, using=jobs_database())
    # A task that has replaced itself with a chain has passed its id to the chain's last task, which has no
    # job to cancel yet. Record the revoke of such an id in the result backend instead.
    passed_on = (states.RETRY, states.IGNORED)
    reached = {tag for tag, output in jobs.values_list("tags__value", "output") if output not in passed_on}
    for task_id in known - reached:
        _revoke_in_result_backend(task_id, was_replaced=True)
    return [each for each in others if each not in by_job]


def _jobs_of_tasks(task_ids: Any) -> QuerySet[Job]:
    # A tenant must still be able to revoke a task that it sent before the project had ``TENANTS``.
    return Job.objects.using(jobs_database()).filter(
        job_tenants.belongs_to_current_or_none(),
        schema=celery.SCHEMA,
        tags__key=celery.TAG,
        tags__value__in=[task_id_tag(each) for each in task_ids],
    )


def _task_ids_by_job_id(typed_ids: list[Any]) -> dict[Any, str]:
    """Map each value that is a job's id to the job's task id. The admin's short ids are accepted too."""
    jobs, full_ids, found = _celery_jobs().filter(tags__key=celery.TAG), {}, {}
    for each in typed_ids:
        if re.fullmatch(f"…?[0-9a-fA-F]{{{SHORT_ID_LENGTH}}}", text := str(each)):
            ending = jobs.filter(state__in=UNFINISHED, pk__endswith=text[-SHORT_ID_LENGTH:].lower())
            if task := ending.values_list("tags__value", flat=True).first():
                found[each] = task
        with suppress(ValueError):
            full_ids[UUID(text)] = each
    return found | {
        full_ids[id]: task for id, task in jobs.filter(pk__in=full_ids).values_list("pk", "tags__value")
    }


def _revoke_in_result_backend(task_id: str, *, was_replaced: bool = False) -> None:
    """Store REVOKED in the result backend for a task that has no job to cancel.

    A task that has already started, for example on another broker's worker, keeps its state, as in Celery.
    """
    backend = project.app().backend
    if (state := project.result_state(backend, task_id)) is None:
        line = "action=revoke_unknown task=%s: it has no job, and no result backend can keep the revoke"
        logger.warning(line, task_id)
    elif state == states.PENDING or (was_replaced and state not in states.READY_STATES):
        backend.mark_as_revoked(task_id, "revoked")


def execute_remote_command(command: dict[str, Any]) -> list[dict[str, Any]]:
    """Execute a remote command, and return the workers' replies if the command asks for any."""
    method, arguments = command["method"], command["arguments"]
    if method == "hello":  # a "celery worker" on the old broker sends this at startup to find other workers
        return []
    if method not in REPLY_BUILDERS or command.get("pattern"):
        raise NotSupported(
            "backwave:// has no remote command "
            f"{method!r}{' with a pattern' if method in REPLY_BUILDERS else ''}. It has: "
            f"{', '.join(REPLY_BUILDERS)}. Use the admin, or django_backwave.operations."
        )
    if method == "revoke":
        revoke(**arguments)
    if not command.get("reply_to"):
        return []
    if method in ("active", "query_task", "registered", "reserved", "scheduled"):
        discovery.discover_ignoring_errors()
    return [
        reply
        for replies in _call_on_each_shard(partial(_collect_replies_in_shard, command))
        for reply in replies
    ]


def _collect_replies_in_shard(command: dict[str, Any]) -> list[dict[str, Any]]:
    is_query = command["method"] == "query_task"
    jobs = _jobs_of_tasks(maybe_list(command["arguments"]["ids"])) if is_query else _celery_jobs()
    return collect_worker_replies(command, jobs)
