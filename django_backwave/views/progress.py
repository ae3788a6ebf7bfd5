"""Shows a job's progress to the application's end users. Anyone who has the signed URL may see it."""

from datetime import timedelta
from typing import Any
from uuid import UUID

from django.core import signing
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import NoReverseMatch, reverse
from django.utils import translation
from django.utils.translation import gettext_lazy as _

from django_backwave.client import placement
from django_backwave.client.notes import Progress
from django_backwave.conf import jobs_database
from django_backwave.core.states import GIVEN_UP, PENDING, JobState
from django_backwave.models import Job
from django_backwave.views.common import read_only_endpoint

#: How long a signed progress URL stays valid.
URL_MAX_AGE = timedelta(days=1)

_SALT = "django_backwave.progress"

_PUBLIC_STATES: dict[int | None, tuple[str, Any]] = {
    **dict.fromkeys(PENDING, ("waiting", _("Waiting"))),
    JobState.RUNNING: ("running", _("Running")),
    JobState.SUCCEEDED: ("succeeded", _("Done")),
    JobState.CANCELLED: ("cancelled", _("Cancelled")),
    **dict.fromkeys(GIVEN_UP, ("failed", _("Failed"))),
}


def progress_url(job_id: UUID, shard: str | None = None) -> str:
    """Return the signed URL of a job's progress. The URL also encodes the active language."""
    values = [job_id.hex, translation.get_language(), *([shard] if shard else ())]
    try:
        return reverse("backwave:progress", args=[signing.dumps(values, salt=_SALT)])
    except NoReverseMatch:
        raise ImproperlyConfigured(
            'To show progress, add path("backwave/", include("django_backwave.urls")) to your urlpatterns.'
        ) from None


def read_progress(job_id: UUID, shard: str | None = None) -> dict[str, Any]:
    """Return a job's state and progress, without its arguments, output or errors."""
    using = placement.find_job_database(job_id, shard) or jobs_database()
    jobs = Job.objects.using(using).filter(pk=job_id).only("state", "progress").readable()
    number, stored = jobs.values_list("state", "progress").first() or (None, None)
    state, label = _PUBLIC_STATES.get(number, ("gone", _("No longer known")))
    reported = Progress.read(stored) if state != "waiting" else None
    share: float | None = 1.0
    if state != "succeeded":
        share = reported.share if reported else None
    return {
        "state": state,
        "label": str(label),
        "finished": state not in ("waiting", "running"),
        "percent": None if share is None and state == "running" else int((share or 0) * 100),
        "message": reported.message if reported and state == "running" else "",
    }


@read_only_endpoint
def progress(request: HttpRequest, token: str) -> HttpResponse:
    """Return a job's state and progress as JSON, or 403 if the token is invalid or has expired."""
    try:
        job_id, language, *shard = signing.loads(token, salt=_SALT, max_age=URL_MAX_AGE)
    except signing.BadSignature:
        return JsonResponse({"label": _("Reload the page to see the progress.")}, status=403)
    with translation.override(language):
        return JsonResponse(read_progress(UUID(job_id), *shard))
