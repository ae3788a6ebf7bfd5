"""Writes, trims and finds tags."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from uuid import UUID

from django.db.models import OuterRef, Subquery, Window
from django.db.models.functions import RowNumber

from django_backwave.core.bounds import KEPT_TAGS
from django_backwave.models import Tag

#: Key and value; a label has an empty key.
type Pair = tuple[str, str]

#: Rows per INSERT.
BATCH = 500


def insert_tags(tags: Mapping[UUID, Sequence[Pair]], *, using: str) -> None:
    """Insert tags of jobs in the caller's transaction; one that a job has already stays as it is."""
    rows = [Tag(job_id=job_id, key=key, value=value) for job_id in tags for key, value in tags[job_id]]
    if rows:
        Tag.objects.using(using).bulk_create(rows, batch_size=BATCH, ignore_conflicts=True)


def trim_tags(job_ids: Iterable[UUID], *, using: str) -> None:
    """Keep the newest ``KEPT_TAGS`` tags of jobs: one that snoozes forever must not grow forever."""
    for job_id in job_ids:
        tags = Tag.objects.using(using).filter(job_id=job_id)
        # Sorted here: a connection of the worker's own sorts nothing, and would read all tags in their order.
        oldest = sorted(tags.values_list("pk", flat=True))[:-KEPT_TAGS]
        if oldest:
            tags.filter(pk__in=oldest).delete()


def tagged(key: str, value: str, *, limit: int, using: str) -> list[UUID]:
    """Return the jobs with a tag, newest first, at most ``limit``: one range of one index."""
    tags = Tag.objects.using(using).filter(key=key, value=value).order_by("-job_id")
    return list(tags.values_list("job_id", flat=True)[:limit])


def tagged_by_value(key: str, values: Collection[str], *, each: int, using: str) -> list[UUID]:
    """Return the newest jobs with a key and one of some values, at most ``each`` for a value."""
    place = Window(RowNumber(), partition_by="value", order_by="-job_id")
    tags = Tag.objects.using(using).filter(key=key, value__in=values).annotate(place=place)
    return list(tags.filter(place__lte=each).values_list("job_id", flat=True))


def any_tag() -> Subquery:
    """Return, for a query of jobs, the id of one of the job's tags, or NULL: most have none to read."""
    return Subquery(Tag.objects.filter(job_id=OuterRef("pk")).values("pk")[:1])


def ids_with(key: str, value: str) -> Subquery:
    """Return the ids of all jobs with a tag, for a query of jobs."""
    return Subquery(Tag.objects.filter(key=key, value=value).values("job_id"))
