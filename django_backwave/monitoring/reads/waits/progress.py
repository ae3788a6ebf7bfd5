"""Reads when running jobs last showed progress: by starting, by a report, or by finishing a step."""

from collections.abc import Sequence
from datetime import datetime
from itertools import batched
from uuid import UUID

from django.db.models import Max

from django_backwave.base.durations import seconds_between
from django_backwave.client.notes import Progress
from django_backwave.features.steps.store import marks
from django_backwave.models import Job

#: The number of jobs per statement. It is small, because all of a job's steps are read to find the latest.
BATCH_SIZE = 100


def seconds_since_report(job: Job, at: datetime) -> float:
    """Return the seconds since a running job started or called ``context.progress()``."""
    report = Progress.read(job.progress)
    timestamps = (job.started_at or at, report and report.at)
    return min(seconds_between(timestamp, at) for timestamp in timestamps if timestamp)


def seconds_since_step(job_ids: Sequence[UUID], at: datetime, *, using: str) -> dict[UUID, float]:
    """Return the seconds since each job finished its latest step. Jobs that finished none are left out."""
    found: dict[UUID, float] = {}
    for batch in batched(job_ids, BATCH_SIZE):
        finished = marks.step_marks(batch, using).filter(done_at__isnull=False)
        for job_id, done_at in finished.values_list("job_id").annotate(Max("done_at")):
            found[job_id] = seconds_between(done_at, at)
    return found
