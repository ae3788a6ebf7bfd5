"""Locks the rows of keys, in the order that ``keys.py`` describes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import batched, starmap
from typing import Any
from uuid import UUID

from django.db import connections

from django_backwave.base.timestamps import to_utc
from django_backwave.core.work import NewJob
from django_backwave.models import Key
from django_backwave.store.database import clock, compiled, locked_keys
from django_backwave.store.database.compiled import Statement, compile_insert
from django_backwave.store.database.locking import skip_locked
from django_backwave.store.database.upsert import upsert
from django_backwave.store.enqueue.unique import key_owners, key_rows
from django_backwave.store.enqueue.unique.key_rows import (
    first_generation_values,
    require_intent,
)


def lock_final_keys(
    jobs: Sequence[NewJob], using: str, now: datetime | None
) -> tuple[Sequence[NewJob], list[Key], datetime]:
    """Lock and disambiguate the jobs' keys. Return the updated jobs, the key rows and the enqueue time."""
    rows, at = _lock_key_rows(jobs, using, now)
    if moved := key_owners.disambiguate_keys(jobs, rows, at, using):
        jobs, rows = moved, _lock_key_rows(moved, using, at)[0]
    if moved := key_owners.disambiguate_routed_keys(jobs, rows, using):
        jobs, rows = moved, _lock_key_rows(moved, using, at)[0]
    return jobs, rows, at


def _lock_key_rows(jobs: Sequence[NewJob], using: str, now: datetime | None) -> tuple[list[Key], datetime]:
    """Insert or lock the row of each key; return the rows, and the time of this enqueue.

    A newly inserted row points to the first job in the batch that has its key.
    """
    firsts: dict[UUID, NewJob] = {}
    for job in jobs:
        firsts.setdefault(Key.id_of(job.queue, require_intent(job).key), job)
    if len(jobs) == 1 and connections[using].features.can_return_columns_from_insert:
        [(key_id, job)] = firsts.items()
        rows = list(
            starmap(
                Key,
                _upsert_one_key(
                    first_generation_values(key_id, job, clock.now_for_insert(using, now)), using=using
                ),
            )
        )
        locked_keys.record_locked_keys(firsts, using=using)
        at = to_utc(rows[0].used_at)
    else:
        at = clock.read(using, now)
        insert_or_lock(
            (Key(**first_generation_values(key_id, job, at)) for key_id, job in firsts.items()), using
        )
        rows = [
            row
            for ids in batched(firsts, key_rows.BATCH_SIZE)
            for row in Key.objects.using(using).filter(pk__in=ids)
        ]
    for row in rows:  # trust the id, even if someone has edited the queue or key columns
        row.queue, row.key = firsts[row.pk].queue, require_intent(firsts[row.pk]).key
    return rows, at


@compiled.cached_statement
def _upsert_one_key(values: dict[str, Any], *, using: str) -> Statement:
    """Insert or lock one key row, and return the stored row."""
    names = [field.name for field in Key._meta.concrete_fields]
    return compile_insert([Key(**values)], or_update=["used_at"], returning=names, using=using)


def insert_or_lock(rows: Iterable[Key], using: str) -> None:
    """Insert key rows in lock order. If a row already exists, lock it and update its ``used_at``.

    A concurrent insert of the same key makes this wait instead of fail. Only the primary key is unique: with
    any other unique index, MySQL would take a gap lock and block other keys.
    """
    rows = sorted(rows, key=lambda row: lock_order(row.pk, using))
    upsert(Key, rows, ["used_at"], using=using)
    locked_keys.record_locked_keys((row.pk for row in rows), using=using)


def lock_order(key_id: UUID, using: str) -> bytes:
    """Return a sort key for a key's id, so that keys are locked in the order of the database's index."""
    raw, connection = key_id.bytes, connections[using]
    if connection.vendor == "mysql" and connection.features.has_native_uuid_field:
        return raw[10:] + raw[8:10] + raw[6:8] + raw[4:6] + raw[:4]  # MariaDB sorts by the last group first
    return raw


def find_locked_by_others(jobs: Iterable[NewJob], *, using: str) -> set[UUID]:
    """Lock the existing keys of new jobs without waiting; return the jobs whose key somebody else holds."""
    key_ids = {job.id: Key.id_of(job.queue, job.key) for job in jobs if job.key is not None}
    _, held = lock_skipping_locked(set(key_ids.values()), using)
    return {job_id for job_id, key_id in key_ids.items() if key_id in held}


def try_lock_if_newest(job_id: UUID, queue: str, key: str, *, using: str) -> bool:
    """Try to lock a key without waiting. Return True if that worked and this job is the key's newest."""
    free, _ = lock_skipping_locked({Key.id_of(queue, key)}, using)
    return any(row.job_id == job_id for row in free.values())


def lock_skipping_locked(key_ids: set[UUID], using: str) -> tuple[dict[UUID, Key], set[UUID]]:
    """Lock the keys that are not locked yet. Return their rows by id, and the ids of the skipped keys."""
    free: dict[UUID, Key] = {}
    held: set[UUID] = set()
    for batch in batched(sorted(key_ids), key_rows.BATCH_SIZE):
        rows = Key.objects.using(using).filter(pk__in=batch).only("job_id").readable()
        free |= {row.pk: row for row in skip_locked(rows.order_by("pk"), using=using)}
        held |= set(rows.values_list("pk", flat=True)) - free.keys()
    return free, held
