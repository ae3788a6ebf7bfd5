"""Writes, trims and finds tags."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from uuid import UUID

from django.db.models import OuterRef, Q, Subquery, Window
from django.db.models.functions import RowNumber

from django_backwave.core.bounds import KEPT_TAGS
from django_backwave.core.text.storable_text import stored_forms
from django_backwave.models import Tag

#: A tag's key and value. A tag that is only a label, such as "urgent", has an empty key.
type TagPair = tuple[str, str]

#: Rows per INSERT.
BATCH_SIZE = 500


def insert_tags(tags: Mapping[UUID, Sequence[TagPair]], *, using: str) -> None:
    """Insert jobs' tags in the caller's transaction, and skip those that a job already has."""
    rows = [Tag(job_id=job_id, key=key, value=value) for job_id in tags for key, value in tags[job_id]]
    if rows:
        Tag.objects.using(using).bulk_create(rows, batch_size=BATCH_SIZE, ignore_conflicts=True)


def trim_tags(job_ids: Iterable[UUID], *, using: str) -> None:
    """Keep each job's newest ``KEPT_TAGS`` tags, so that a job that keeps snoozing can't pile up tags."""
    for job_id in job_ids:
        tags = Tag.objects.using(using).filter(job_id=job_id)
        # Sort in Python. A worker's connection disables sorts, so ORDER BY would scan all tags by id.
        oldest = sorted(tags.values_list("pk", flat=True))[:-KEPT_TAGS]
        if oldest:
            tags.filter(pk__in=oldest).delete()


def find_jobs_by_tag(key: str, value: str, *, limit: int, using: str) -> list[UUID]:
    """Return the ids of up to ``limit`` jobs with a tag, newest first. This reads a single index range."""
    tags = Tag.objects.using(using).filter(_is_tag(key, value)).order_by("-job_id")
    return list(tags.values_list("job_id", flat=True)[:limit])


def find_jobs_by_tag_values(key: str, values: Collection[str], *, each: int, using: str) -> list[UUID]:
    """For each of ``values``, return the ids of the newest ``each`` jobs whose tag ``key`` has that value."""
    place = Window(RowNumber(), partition_by="value", order_by="-job_id")
    tags = Tag.objects.using(using).filter(key=key, value__in=values).annotate(place=place)
    return list(tags.filter(place__lte=each).values_list("job_id", flat=True))


def any_tag_subquery() -> Subquery:
    """Return a subquery that is NULL for a job without tags, so that callers can skip the query for tags."""
    return Subquery(Tag.objects.filter(job_id=OuterRef("pk")).values("pk")[:1])


def tagged_ids_subquery(key: str, value: str) -> Subquery:
    """Return a subquery for the ids of all jobs with this tag, for use in ``pk__in``."""
    return Subquery(Tag.objects.filter(_is_tag(key, value)).values("job_id"))


def _is_tag(key: str, value: str) -> Q:
    """Match a tag, also if it was escaped because the database refused another tag of its attempt."""
    return (
        Q(key=key, value=value)
        if f"{key}{value}".isascii()
        else Q(key__in=stored_forms(key), value__in=stored_forms(value))
    )
