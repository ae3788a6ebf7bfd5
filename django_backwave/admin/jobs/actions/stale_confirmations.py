"""Spares the jobs that have ended again since a confirmation was shown, because nobody saw that end."""

from collections.abc import Collection
from datetime import UTC, datetime
from uuid import UUID

from django.core.exceptions import BadRequest
from django.db.models import Max, Q
from django.http import QueryDict

from django_backwave.admin.jobs.operations import DISCARD, REQUEUE, Operation
from django_backwave.base.timestamps import to_utc
from django_backwave.conf import jobs_database
from django_backwave.core.states import GIVEN_UP
from django_backwave.models import Job
from django_backwave.store.database import clock
from django_backwave.store.operate.bulk import matching_ids
from django_backwave.store.operate.outdated_generations import find_outdated

_SHOWN_FIELD = "shown_at"

#: SQLite sorts damaged text after every time. A job with such an end must still be discardable.
_HAS_REAL_END = Q(finished_at__lt=datetime(9000, 1, 1, tzinfo=UTC))


def hidden_field(job_ids: Collection[UUID]) -> tuple[str, str]:
    """Return the name and value of the field that says when a confirmation has shown these jobs."""
    using = jobs_database()
    now = clock.read(using)
    # After the clock was set back, a job's end can be in the future.
    compared_ids = {*job_ids, *find_outdated(job_ids, using=using).values()}
    last_end = Job.objects.using(using).filter(pk__in=compared_ids).aggregate(at=Max("finished_at"))["at"]
    return _SHOWN_FIELD, max(now, to_utc(last_end or now)).isoformat()


def find_ended_again(form: QueryDict, operation: Operation, job_ids: Collection[UUID]) -> set[UUID]:
    """Return the jobs that the posted confirmation no longer describes. A script's form has no such jobs."""
    if _SHOWN_FIELD not in form:
        return set()
    using = jobs_database()
    # A requeue or "Run again" would also repeat what a newer job of the key has done meanwhile.
    newest = {} if operation is DISCARD else find_outdated(job_ids, using=using)
    ended = Job.objects.using(using).filter(_ended_since_shown(form, operation))
    ended_ids = set(matching_ids(ended, {*job_ids, *newest.values()}))
    return {job_id for job_id in job_ids if job_id in ended_ids or newest.get(job_id) in ended_ids}


def recheck_options(form: QueryDict, operation: Operation) -> dict[str, Q]:
    """Return the options with which a discard or a requeue also spares a job that ends during the request."""
    if _SHOWN_FIELD not in form or operation not in (DISCARD, REQUEUE):
        return {}
    return {"matching": ~_ended_since_shown(form, operation)}


def _ended_since_shown(form: QueryDict, operation: Operation) -> Q:
    try:
        ended = _HAS_REAL_END & Q(finished_at__gt=to_utc(datetime.fromisoformat(form.get(_SHOWN_FIELD, ""))))
    except (ValueError, OverflowError) as error:
        raise BadRequest("The form is incomplete. Start again from the list.") from error
    return ended & Q(state__in=GIVEN_UP) if operation is DISCARD else ended
