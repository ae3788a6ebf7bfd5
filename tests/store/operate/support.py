"""Jobs with keys, for the tests that run them again."""

from __future__ import annotations

from django_backwave.core.keys import Intent, OnConflict, Window
from django_backwave.core.states import JobState
from django_backwave.models import Job
from django_backwave.store.enqueue.unique import keys
from tests.support.factories import NOW, new_job


def newest_generation(
    key="receipt:7",
    *,
    state=JobState.SUCCEEDED,
    window=Window.FOREVER,
    how=OnConflict.NEW_GENERATION,
    now=NOW,
    using="default",
    **changes,
):
    """Return the newest generation of a key, just enqueued, as a row in some state."""
    name = changes.setdefault("name", "shop.send_receipt")
    job = new_job(intent=Intent(key, how, window, frozenset({name})), **changes)
    [landed] = keys.enqueue([job], using=using, now=now)
    Job.objects.using(using).filter(pk=landed.job_id).update(state=state)
    return Job.objects.using(using).get(pk=landed.job_id)
