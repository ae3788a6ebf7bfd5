"""Finds the Celery tasks that the jobs of ``CELERY_BEAT``'s schedules have sent."""

from collections.abc import Iterable
from itertools import batched
from uuid import UUID

from django_backwave import conf
from django_backwave.core import celery
from django_backwave.models import Tag


def tasks_sent_by(sender_ids: Iterable[UUID], *, using: str) -> dict[UUID, UUID]:
    """Map the id of each schedule's job to the id of the Celery task that the job has sent.

    This works even if the sending job has been pruned. Without ``CELERY_BEAT``, the result is empty.
    """
    if not (conf.has_celery() and conf.value("CELERY_BEAT")):
        return {}
    tags = Tag.objects.using(using).filter(key=celery.SENDER_TAG).readable()
    found = [
        row
        for batch in batched(map(str, sender_ids), 500)
        for row in tags.filter(value__in=batch).values_list("value", "job_id")
    ]
    # A Celery retry may be stored as another job, so one sender can have several. Job ids increase with time,
    # so after sorting, the newest job is the one that stays in the dict.
    return {UUID(sender_id): job_id for sender_id, job_id in sorted(found)}
