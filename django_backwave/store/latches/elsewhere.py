"""Looks for a child's parents in the other shards, so that its refusal can name the shard."""

from collections.abc import Collection, Iterator
from contextlib import nullcontext
from itertools import batched
from uuid import UUID

from django.db import DatabaseError, InterfaceError, connections

from django_backwave import conf
from django_backwave.core.bridge import DELIVER
from django_backwave.core.jsontext import decode_json
from django_backwave.core.latches import in_another_shard
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job
from django_backwave.store.database.open_transactions import caller_has_transaction
from django_backwave.store.database.silence import unless_silent
from django_backwave.store.latches import rows


def refuse(name: str, parent_ids: Collection[UUID], *, using: str) -> None:
    """Raise InvalidJob if a parent is in another shard, or on its way to one. One that is away is skipped."""
    others = [each for each in conf.job_databases() if each != using] if parent_ids and conf.shards() else []
    for alias in others:
        in_transaction = caller_has_transaction(connections[alias])
        try:
            with nullcontext() if in_transaction else unless_silent(alias):
                found = dict(_homes(parent_ids, alias))
        except (DatabaseError, InterfaceError):
            if in_transaction:  # it is broken now, and its owner must know
                raise
            continue
        for id, there in found.items():
            if there != using:
                raise InvalidJob(in_another_shard(name, id, there, using))


def _homes(ids: Collection[UUID], alias: str) -> Iterator[tuple[UUID, str]]:
    """Yield those that a database has, each with its shard. A delivery has the id of its job."""
    for batch in batched(ids, rows.BATCH):
        jobs = Job.objects.using(alias).filter(pk__in=batch)
        yield from ((id, alias) for id in jobs.exclude(name=DELIVER).values_list("pk", flat=True))
        for id, payload in jobs.filter(name=DELIVER).values_list("pk", "payload"):
            yield id, decode_json(payload["args"][0]).get("database") or conf.usual_database()
