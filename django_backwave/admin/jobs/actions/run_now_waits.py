"""The waits that "Run now" ends or leaves, and what its confirmation says about each."""

from enum import Enum

from django.http import QueryDict
from django.utils.translation import gettext_lazy

from django_backwave.conf import jobs_database
from django_backwave.core.states import WAITING
from django_backwave.features.steps.store.parts import first_part_latch_ids
from django_backwave.models import Job
from django_backwave.monitoring.reads import ready_phases
from django_backwave.store.latches import queries

#: The confirmation's hidden field with the ``wait_token`` of the wait that it has described.
SHOWN_FIELD = "shown_wait"


class Wait(Enum):
    """A wait that "Run now" asks about."""

    PARTS = "parts"
    PARENTS = "parents"
    OLDER_JOB = "older-job"
    SLEEP = "sleep"


_MISSING_WORK = gettext_lazy(
    "Their work may not be done, and its handler gets None in place of their outputs."
)

#: For each wait: the page's title, a description of the effect, and a warning.
PAGE_TEXTS = {
    Wait.PARTS: (
        gettext_lazy("Run this job without its parts?"),
        gettext_lazy("The job continues now. Its parts are not cancelled."),
        _MISSING_WORK,
    ),
    Wait.PARENTS: (
        gettext_lazy("Run this job without its parents?"),
        gettext_lazy("The job becomes due now, and no longer waits for the jobs before it."),
        _MISSING_WORK,
    ),
    Wait.OLDER_JOB: (
        gettext_lazy("Run this job as soon as possible?"),
        gettext_lazy("The job becomes due now, but still waits for the older job of its key."),
        gettext_lazy("To start it sooner, cancel the older job."),
    ),
    Wait.SLEEP: (
        gettext_lazy("End this job's sleep?"),
        gettext_lazy("The job becomes due now, and its sleep ends early."),
        gettext_lazy("The steps after the sleep run now."),
    ),
}


def find_wait(job: Job) -> Wait | None:
    """Return the job's wait that "Run now" has to ask about, if it has one."""
    using = jobs_database()
    if job.state == WAITING and job.lane is None:
        if job.sequence:
            return None
        if first_part_latch_ids([job.pk], using=using):
            return Wait.PARTS
        shut = queries.shut_latches(using).filter(child_id=job.pk)
        if shut.exclude(queries.is_ordering_latch()).exists() or not shut.exists():
            return Wait.PARENTS
        return Wait.OLDER_JOB
    return Wait.SLEEP if "sleeping" in ready_phases.due_times_by_phase([job.pk], using=using) else None


def wait_token(job: Job, wait: Wait) -> str:
    """Identify a wait. The attempt number tells it from a later wait of the same kind."""
    return f"{wait.value}:{job.attempt}"


def would_end_unconfirmed_wait(form: QueryDict, job: Job) -> bool:
    """Whether the job has a wait that the posted page has not asked about.

    A handler, or a parent's requeue, can begin a wait while a page is open. A script sends neither field.
    """
    if "unconfirmed" not in form and SHOWN_FIELD not in form:
        return False
    wait = find_wait(job)
    return wait is not None and form.get(SHOWN_FIELD) != wait_token(job, wait)
