"""Finds the shard of jobs that are known only by their ids, such as a child's parents."""

from collections.abc import Collection, Iterable, Iterator
from contextlib import nullcontext
from itertools import batched
from uuid import UUID

from django.db import DatabaseError, InterfaceError, connections

from django_backwave import conf
from django_backwave.core.bridge import DELIVER
from django_backwave.core.latches import other_shard_message
from django_backwave.core.text.jsontext import decode_json
from django_backwave.exceptions import InvalidJob
from django_backwave.models import Job
from django_backwave.store.database.open_transactions import caller_has_transaction
from django_backwave.store.database.unresponsive import fail_if_unresponsive
from django_backwave.store.latches import queries


def refuse_parents_in_other_shards(name: str, parent_ids: Collection[UUID], *, using: str) -> None:
    """Raise InvalidJob if a parent is in another shard, or in an outbox that will deliver it to one.

    Unreachable shards are skipped.
    """
    others = (
        [each for each in conf.all_job_databases() if each != using] if parent_ids and conf.shards() else []
    )
    for id, there in locate_jobs(parent_ids, others):
        if there != using:
            raise InvalidJob(other_shard_message(name, id, there, using))


def locate_jobs(ids: Collection[UUID], aliases: Iterable[str]) -> Iterator[tuple[UUID, str]]:
    """Search these databases and their outboxes for jobs; yield each job's id with the alias of its shard.

    Unreachable databases are skipped.
    """
    for alias in aliases:
        in_transaction = caller_has_transaction(connections[alias])
        try:
            with nullcontext() if in_transaction else fail_if_unresponsive(alias):
                found = dict(_locate_in_database(ids, alias))
        except DatabaseError, InterfaceError:
            if in_transaction:  # the caller's transaction is now broken, so the caller must see the error
                raise
            continue
        yield from found.items()


def _locate_in_database(ids: Collection[UUID], alias: str) -> Iterator[tuple[UUID, str]]:
    """Yield (id, shard) for the jobs that one database holds, or that its outbox has yet to deliver.

    An outbox delivery has the same id as the job that it delivers.
    """
    for batch in batched(ids, queries.BATCH_SIZE):
        jobs = Job.objects.using(alias).filter(pk__in=batch)
        yield from ((id, alias) for id in jobs.exclude(name=DELIVER).values_list("pk", flat=True))
        for id, payload in jobs.filter(name=DELIVER).values_list("pk", "payload"):
            yield id, decode_json(payload["args"][0]).get("database") or conf.usual_database()
