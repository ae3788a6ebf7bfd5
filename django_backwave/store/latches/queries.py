"""The queries and conditions about latches that the modules of this package share."""

from collections.abc import Callable, Collection, Iterable
from itertools import batched
from typing import Any
from uuid import UUID

from django.db.models import Case, Exists, OuterRef, Q, QuerySet, SmallIntegerField, Subquery, When

from django_backwave.core.latches import BY_HAND, ORDER
from django_backwave.core.outcome import DONE_CAUSE
from django_backwave.core.states import CANCELLED, SUCCEEDED, WAITING
from django_backwave.models import Job, Latch
from django_backwave.models.readable import Readable
from django_backwave.store.database import compiled
from django_backwave.store.database.compiled import Statement, compile_select
from django_backwave.store.database.locking import skip_locked

#: Matches jobs that wait for other jobs. A WAITING job with a lane waits for a limit instead.
WAITS_FOR_OTHER_JOBS = Q(state=WAITING, lane=None)

type LockFunction = Callable[..., QuerySet[Job]]

#: Ids per statement.
BATCH_SIZE = 1000


def shut_latches(using: str) -> Readable[Latch]:
    """Return the shut latches, which make their children wait."""
    return Latch.objects.using(using).filter(ended_as=None)


def is_ordering_latch() -> Exists:
    """Return the condition that a latch only makes a key's newer job wait for its older job.

    The older job is not a real parent, so callers usually exclude such latches.
    """
    pair = Latch.objects.filter(parent_id=OuterRef("parent_id"), child_id=OuterRef("child_id"))
    return Exists(pair.filter(ended_as=BY_HAND, if_failed=ORDER))


def jobs_by_id(ids: Collection[UUID], using: str) -> QuerySet[Job]:
    """Return jobs by id, in the order in which they are locked."""
    return Job.objects.using(using).filter(pk__in=ids).order_by("pk")


def states_by_id(ids: Iterable[UUID], using: str) -> dict[UUID, int]:
    """Return the state of each job that exists."""
    return {pk: state for batch in batched(ids, BATCH_SIZE) for pk, state in read_states(batch, using=using)}


def state_for_children() -> Case:
    """Return an expression for a job's state, in which a job discarded as "done by hand" is SUCCEEDED."""
    done = When(state=CANCELLED, cause__startswith=DONE_CAUSE, then=SUCCEEDED)
    return Case(done, default="state", output_field=SmallIntegerField())


def lock_skipping_locked(ids: Collection[UUID], using: str) -> dict[UUID, int]:
    """Lock the jobs that nobody else has locked, and return their states."""
    return dict(read_states(list(ids), how=skip_locked, using=using))


@compiled.cached_statement
def read_states(
    ids: Collection[UUID], *, among: tuple[int, ...] = (), how: LockFunction | None = None, using: str
) -> Statement:
    """Read the id and state of jobs. ``among``, if given, filters by state, and ``how`` locks the rows."""
    found = jobs_by_id(ids, using).filter(state__in=among) if among else jobs_by_id(ids, using)
    return compile_select((how(found, using=using) if how else found).values_list("pk", "state"))


def any_latch_id(latches: QuerySet[Latch], id_column: str) -> Any:
    """Return a subquery for a query of jobs: the id of any of the job's ``latches``, or NULL if it has none.

    ``id_column`` is "parent_id" or "child_id". This is used instead of EXISTS, which the planner might turn
    into a join that reads all latches.
    """
    own = latches.filter(**{id_column: OuterRef("pk")})
    return Subquery(own.values("pk")[:1])


def related_job_column(id_column: str, column: str = "state") -> Any:
    """Return a subquery for a query of latches: a column of the parent or child, or NULL if it is gone.

    ``id_column`` is "parent_id" or "child_id".
    """
    return Subquery(Job.objects.filter(pk=OuterRef(id_column)).values(column))
