"""Heartbeat: renew leases through the fence, learn of cancels, and say that the worker lives."""

from __future__ import annotations

from collections import defaultdict
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from django.db import connections
from django.db.models.functions import Coalesce

from django_backwave.core.protocol import Renewal
from django_backwave.core.work import AttemptKey
from django_backwave.models import Job, Lease, Worker
from django_backwave.models.fields import EncodedJSON
from django_backwave.store import fence
from django_backwave.store.database import clock
from django_backwave.store.database.expressions import InstantByKey
from django_backwave.store.database.locking import is_postgres, unlocked, writing
from django_backwave.store.postgres import arrays, plans

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime


def renew(
    held: Mapping[AttemptKey, datetime | None],
    *,
    worker: str,
    lease: float,
    using: str,
    progress: Mapping[AttemptKey, str] | None = None,
    now: datetime | None = None,
) -> dict[AttemptKey, Renewal]:
    """Extend the live leases among these attempts, and return what was learnt of each.

    ``held`` gives each attempt with the instant at which its handler started, None if it has not yet. A
    lease is extended to the job's own lease from now, or to ``lease`` seconds where it has none. What is
    expired or another's stays as it is. ``progress`` is JSON text for some of them, written along.
    """
    if not held:
        return {}
    renewing = _renew_postgres if is_postgres(using) else _renew_portable
    renewals = renewing(held, progress or {}, worker=worker, lease=lease, using=using, now=now)
    rest = held.keys() - renewals.keys()
    if rest:
        still = fence.still_held(rest, worker, using=using, now=now)
        renewals |= {key: Renewal.UNKNOWN if key in still else Renewal.LOST for key in rest}
    return renewals


def _renewal(*, cancel_requested: bool) -> Renewal:
    return Renewal.CANCEL_REQUESTED if cancel_requested else Renewal.RENEWED


@cache
def _renew_sql(jobs: str, instant: str, *, told: bool) -> str:
    progress = ", progress = COALESCE(m.progress, j.progress)" if told else ""
    return f"""
        WITH mine AS MATERIALIZED (
            SELECT v.*
              FROM unnest(%(ids)s::uuid[], %(numbers)s::int[], %(starts)s::timestamptz[],
                   %(progresses)s::text[])
                AS v(id, attempt, started_at, progress)
             CROSS JOIN LATERAL (
                SELECT 1 FROM {jobs} j
                 WHERE {fence.GUARD.format(instant=instant)}
                   FOR NO KEY UPDATE SKIP LOCKED) held
        )
        UPDATE {jobs} j
           SET lease_expires_at =
                   {instant} + make_interval(secs => {clock.LEASE}),
               started_at = COALESCE(j.started_at, m.started_at){progress}
          FROM mine m WHERE j.id = m.id
        RETURNING j.id, j.attempt, j.cancel_requested_at IS NOT NULL
    """


def _renew_postgres(
    held: Mapping[AttemptKey, datetime | None],
    progress: Mapping[AttemptKey, str],
    *,
    worker: str,
    lease: float,
    using: str,
    now: datetime | None,
) -> dict[AttemptKey, Renewal]:
    connection = connections[using]
    table = connection.ops.quote_name(Job._meta.db_table)
    sql = _renew_sql(table, clock.instant_sql(now), told=bool(progress))
    keys = sorted(held)
    values: dict[str, Any] = {
        "ids": arrays.uuids(key.job_id for key in keys),
        "numbers": arrays.numbers(key.attempt for key in keys),
        "starts": arrays.instants(held[key] for key in keys),
        "progresses": arrays.texts(progress.get(key) for key in keys),
        "worker": worker,
        "lease": lease,
        "now": now,
    }
    return {
        AttemptKey(job_id, attempt): _renewal(cancel_requested=cancel)
        for job_id, attempt, cancel in plans.fetch("renew", sql, values, using=using)
    }


def _renew_portable(
    held: Mapping[AttemptKey, datetime | None],
    progress: Mapping[AttemptKey, str],
    *,
    worker: str,
    lease: float,
    using: str,
    now: datetime | None,
) -> dict[AttemptKey, Renewal]:
    renewals: dict[AttemptKey, Renewal] = {}
    with writing(using):
        leases = Lease.objects.using(using).of([key.job_id for key in held]).order_by("pk")
        rows = unlocked(leases, using=using).values_list(
            "pk", "attempt", "lease_seconds", "cancel_requested_at"
        )
        found = {AttemptKey(job_id, attempt): (own, cancel) for job_id, attempt, own, cancel in list(rows)}
        groups: defaultdict[tuple[int, float, str | None], list[AttemptKey]] = defaultdict(list)
        for key in filter(held.__contains__, found):
            own_lease = found[key][0]
            groups[key.attempt, lease if own_lease is None else own_lease, progress.get(key)].append(key)
        at = clock.read(using, now)
        for (_, seconds, text), keys in groups.items():
            ends = clock.after(at, seconds)
            renewing = partial(
                _renew_rows, held, ends=ends, progress=text, worker=worker, using=using, now=now
            )
            count = renewing(keys)
            if 0 < count < len(keys):  # which ones it does not say: ask one by one, it renews as much again
                keys = [key for key in keys if renewing([key])]
            if count:
                renewals |= {key: _renewal(cancel_requested=found[key][1] is not None) for key in keys}
    return renewals


def _renew_rows(
    held: Mapping[AttemptKey, datetime | None],
    keys: Sequence[AttemptKey],
    *,
    ends: datetime,
    progress: str | None,
    worker: str,
    using: str,
    now: datetime | None,
) -> int:
    """Renew attempts that have the same number, lease and progress; return how many the fence let through."""
    values: dict[str, Any] = {"lease_expires_at": ends}
    starts = {key.job_id: at for key in keys if (at := held[key]) is not None}
    if starts:
        values["started_at"] = Coalesce("started_at", InstantByKey("started_at", starts))
    if progress is not None:
        values["progress"] = EncodedJSON(progress)
    job_ids = [key.job_id for key in keys]
    return fence.held(job_ids, keys[0].attempt, worker, using=using, now=now).update(**values)


def announce(
    *,
    name: str,
    host: str,
    pid: int,
    started_at: datetime,
    queues: Sequence[str] | None,
    excluded: Sequence[str] = (),
    names: Sequence[str],
    concurrency: int,
    version: str,
    using: str,
    now: datetime | None = None,
) -> None:
    """Write the worker's own row, which says that it lives and what it serves."""
    values: dict[str, Any] = {
        "seen_at": clock.read(using, now),
        "queues": None if queues is None else list(queues),
        "excluded_queues": list(excluded) or None,
        "names": list(names),
        "concurrency": concurrency,
    }
    row = Worker(name=name, host=host, pid=pid, started_at=started_at, version=version, **values)
    features = connections[using].features
    target = ["name"] if features.supports_update_conflicts_with_target else None
    Worker.objects.using(using).bulk_create(
        [row],
        update_conflicts=True,
        unique_fields=target,
        update_fields=list(values),
    )


def withdraw(name: str, *, using: str) -> None:
    """Delete the row of a worker that ends in order."""
    Worker.objects.using(using).filter(name=name).delete()


def is_one_database(using: str, other: str, *, name: str) -> bool:
    """Find out whether two aliases lead to one database: what is written over one is read over the other.

    ``name``: that of a worker which nobody else has. Its row is there for a moment only.
    """
    announce(
        name=name,
        started_at=clock.read(using),
        concurrency=1,
        host="",
        pid=0,
        queues=[],
        names=[],
        version="",
        using=using,
    )
    try:
        return Worker.objects.using(other).filter(name=name).exists()
    finally:
        withdraw(name, using=using)
