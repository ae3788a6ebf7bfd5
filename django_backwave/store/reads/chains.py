"""Follows long chains of parents or children, with one statement for hundreds of jobs.

A search that goes level by level needs a statement for each job of a chain. With these reads it can look
ahead. They follow only one latch of each job, so their cost is bounded however wide the workflow is.
"""

from collections.abc import Iterable
from itertools import islice
from uuid import UUID

from django.db import connections
from django.db.models import QuerySet
from django.db.models.expressions import RawSQL

from django_backwave.core.latches import ParentsOrChildren
from django_backwave.models import Job, Latch
from django_backwave.store.database.compiled import compile_select

#: The levels that a search reads before it looks ahead. Most workflows have no more.
LEVELS_BEFORE_LOOKING_AHEAD = 4

#: The most chains that one statement follows.
MAX_CHAINS = 20

#: The most jobs that one statement reads of each chain. MariaDB and MySQL allow 1,000 recursions by default.
MAX_CHAIN_LENGTH = 500


def follow_chains(
    latches: QuerySet[Latch], job_ids: Iterable[UUID], side: ParentsOrChildren
) -> list[tuple[UUID, UUID]]:
    """Return the (parent, child) pairs of one chain of ``latches`` from each of the first ``job_ids``."""
    if not (starts := list(islice(job_ids, MAX_CHAINS))):
        return []
    is_upwards = side is ParentsOrChildren.PARENTS
    own_latches = latches.filter(**{"child_id" if is_upwards else "parent_id": RawSQL("chain.job", ())})
    step = compile_select(own_latches.values_list(side.value)[:1])
    first = compile_select(Job.objects.using(latches.db).filter(pk__in=starts).values_list("pk"))
    sql = f"""SELECT {"job, previous" if is_upwards else "previous, job"} FROM (
        WITH RECURSIVE start(job) AS ({first.sql}), chain(previous, job, depth) AS (
            SELECT job, job, 0 FROM start
             UNION
            SELECT chain.job, ({step.sql}), depth + 1 FROM chain
             WHERE chain.job IS NOT NULL AND depth < {MAX_CHAIN_LENGTH:d})
        SELECT previous, job FROM chain WHERE depth > 0 AND job IS NOT NULL) pairs"""
    pairs = compile_select(latches.values_list("parent_id", "child_id"))
    return list(
        pairs._replace(sql=sql, params=(*first.params, *step.params)).run((), connections[latches.db])
    )
