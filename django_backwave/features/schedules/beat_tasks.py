"""Finds the Celery tasks that the jobs of ``CELERY_BEAT``'s schedules have sent."""

from collections.abc import Iterable
from itertools import batched
from uuid import UUID

from django_backwave import conf
from django_backwave.core import celery
from django_backwave.models import Tag


def tasks_sent_by(sender_ids: Iterable[UUID], *, using: str) -> dict[UUID, UUID]:
    """Map each sender job's id, even a pruned one's, to its task's id. No query without ``CELERY_BEAT``."""
    if not (conf.has_celery() and conf.value("CELERY_BEAT")):
        return {}
    tags = Tag.objects.using(using).filter(key=celery.SENDER_TAG).readable()
    found = [
        row
        for batch in batched(map(str, sender_ids), 500)
        for row in tags.filter(value__in=batch).values_list("value", "job_id")
    ]
    # A retry may be a job of its own. Ids rise with time, so sorting lets the newest job win.
    return {UUID(sender_id): job_id for sender_id, job_id in sorted(found)}
