"""Cancels, requeues or discards all jobs that match a list's filters, after confirming their number.

The confirmation form carries the ids of the jobs that it has counted, and only those are changed. It covers
a few batches, so that no request times out. If more jobs match, the next page asks about those.
"""

from __future__ import annotations

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from functools import partial
from itertools import batched
from typing import Any, NamedTuple, cast
from uuid import UUID

from django.contrib import messages
from django.core.exceptions import BadRequest, PermissionDenied, ValidationError
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.template.response import TemplateResponse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_backwave.admin.common.links import admin_url
from django_backwave.admin.jobs.access import BaseJobAdmin
from django_backwave.admin.jobs.actions import confirm, outdated_generations
from django_backwave.admin.jobs.actions.continuing_sequences import find_continuing_sequences
from django_backwave.admin.jobs.actions.effect_warnings import confirmation_warning
from django_backwave.admin.jobs.actions.list_filters import SUPPORTED_FILTERS, ListFilters, parse_list_filters
from django_backwave.admin.jobs.actions.logged_operation import write_admin_log
from django_backwave.admin.jobs.actions.operation_messages import (
    describe_result_counts,
    report_other_jobs,
    show_counts_message,
)
from django_backwave.admin.jobs.operation_forms import parse_discard_form, parse_requeue_form
from django_backwave.admin.jobs.operations import CANCEL, DISCARD, REQUEUE, Operation, actor_of
from django_backwave.conf import jobs_database
from django_backwave.core.bounds import NOTE_LENGTH
from django_backwave.core.states import GIVEN_UP, REQUEUEABLE, JobState
from django_backwave.models import Job
from django_backwave.operations.counted import CountedJobs, Selection, Verb
from django_backwave.store.operate import bulk as store

#: The maximum number of batches of jobs that one confirmation covers.
MAX_BATCHES = 5

#: The maximum number of searches for the next batch in one request. Unlike ``MAX_BATCHES``, this also counts
#: searches that find no matching job, so that a request ends in time even if matches are rare.
MAX_SCANS = 40

#: The number of counted jobs that the page lists.
MAX_EXAMPLES = 10

#: The confirmation form's checkboxes. They keep their values when the page asks about more jobs.
_CHECKBOXES = ("keep_failures", "spare_outdated", "done")

#: The hidden field with the number of counted jobs that had left the selection before the change.
_LEFT_FIELD = "left"

#: For each operation: the page's title, a description of the effect, and the button's label.
_PAGE_TEXTS: dict[str, tuple[Any, Any, Any]] = {
    CANCEL.verb: (
        gettext_lazy("Cancel all that match"),
        gettext_lazy(
            "Waiting jobs will never run, and running jobs are asked to stop. Jobs that have finished stay "
            "as they are."
        ),
        gettext_lazy("Cancel them all"),
    ),
    REQUEUE.verb: (
        gettext_lazy("Requeue all that match"),
        gettext_lazy(
            "Dead-lettered and quarantined jobs run again, and so do cancelled ones if you filter by that "
            "state. They become due now, unless their first start is still to come. A job stays as it is if "
            "it was discarded, if its expiry has passed, or if another job of its key is unfinished."
        ),
        gettext_lazy("Requeue them all"),
    ),
    DISCARD.verb: (
        gettext_lazy("Discard all that match"),
        gettext_lazy(
            "Dead-lettered and quarantined jobs are closed without running. Their children are cancelled, "
            "unless you say below that the work was done by hand. The later jobs of their sequences run in "
            "either case. All others stay as they are."
        ),
        gettext_lazy("Discard them all"),
    ),
}


def operation_links(model_admin: BaseJobAdmin, request: HttpRequest) -> list[tuple[str, str]]:
    """Return the label and URL of each bulk operation to offer below the job list."""
    query = request.GET.copy()
    for name in ("before", "after", "_changelist_filters", "e", *(name for name in query if not query[name])):
        query.pop(name, None)
    if (filters := parse_list_filters(query, request, model_admin)) is None:
        return []
    state = JobState.WAITING if query.get("waits") else filters.state
    offers = (
        (CANCEL, _("Cancel all…"), state is None or not state.is_terminal),
        (REQUEUE, _("Requeue all…"), state is None or state in REQUEUEABLE),
        (DISCARD, _("Discard all…"), state is None or state in GIVEN_UP),
    )
    return [
        (label, _operation_url(model_admin, operation, query))
        for operation, label, fits in offers
        if fits and model_admin.allows(request, operation)
    ]


def bulk_operation_view(
    request: HttpRequest, model_admin: BaseJobAdmin, operation: Operation
) -> HttpResponse:
    """Count the matching jobs and ask for confirmation, or change the jobs that the posted form counted."""
    if not (model_admin.has_view_permission(request) and model_admin.allows(request, operation)):
        raise PermissionDenied
    if (filters := parse_list_filters(request.GET, request, model_admin)) is None:
        raise BadRequest(
            f"Only valid filters by {', '.join(SUPPORTED_FILTERS)} can select all matching jobs."
        )
    jobs = Selection(
        verb=cast("Verb", operation.verb),
        where=filters.where,
        visible=model_admin.visible(request),
        states=filters.states,
        using=jobs_database(),
    )
    confirmed, progress = _read_confirmed_jobs(request.POST, jobs), _read_progress(request.POST, operation)
    if confirmed is None:
        return _render_page(request, model_admin, operation, filters, _count(jobs), progress)
    try:
        options = _parse_options(request.POST, operation)
    except ValidationError as error:
        messages.error(request, " ".join(error.messages))
        return _render_page(request, model_admin, operation, filters, confirmed, progress)
    progress = _change(request, operation, confirmed, options, progress)
    if confirmed.rest is not None:
        more = _count(jobs, start=confirmed.rest)
        if more.job_ids or more.rest is not None:
            return _render_page(request, model_admin, operation, filters, more, progress)
        progress = progress._replace(counts=progress.counts + Counter(more.left_out.values()))
    show_counts_message(
        request, operation, progress.counts, progress.describe(operation) or [_("Nothing matched.")]
    )
    return HttpResponseRedirect(
        admin_url("job_changelist", site=model_admin.admin_site.name, query=request.GET)
    )


class _Progress(NamedTuple):
    """What the earlier confirmations have done. ``left``: how many counted jobs no longer matched."""

    counts: Counter[Enum]
    left: int

    def describe(self, operation: Operation) -> list[str]:
        """Return a phrase such as "3 cancelled" for each result that occurred."""
        text = ngettext(
            "%(count)d left alone because it no longer matches",
            "%(count)d left alone because they no longer match",
            self.left,
        )
        phrases = describe_result_counts(operation, self.counts)
        return [*phrases, text % {"count": self.left}] if self.left else phrases


def _count(jobs: Selection, start: UUID | None = None) -> CountedJobs:
    return jobs.count(start=start, limit=MAX_BATCHES * store.BATCH_SIZE, max_scans=MAX_SCANS)


def _parse_options(form: QueryDict, operation: Operation) -> dict[str, Any]:
    """Parse the form's checkboxes and note. Raises ValidationError."""
    if operation is CANCEL:
        return {}
    return parse_discard_form(form) if operation is DISCARD else parse_requeue_form(form)


def _change(
    request: HttpRequest, operation: Operation, jobs: CountedJobs, options: dict[str, Any], before: _Progress
) -> _Progress:
    log_batch = partial(write_admin_log, request, operation)
    results, effects = jobs.change(after_batch=log_batch, actor=actor_of(request), **options)
    report_other_jobs(request, jobs.job_ids, results, effects)
    of_counted = Counter(results[job_id] for job_id in jobs.job_ids if job_id in results)
    return _Progress(before.counts + of_counted, before.left + len(jobs.job_ids) - of_counted.total())


def _render_page(
    request: HttpRequest,
    model_admin: BaseJobAdmin,
    operation: Operation,
    filters: ListFilters,
    jobs: CountedJobs,
    progress: _Progress,
) -> HttpResponse:
    title, effect, button = _PAGE_TEXTS[operation.verb]
    number, left_out = len(jobs.job_ids), Counter(jobs.left_out.values())
    total = ngettext("%(number)s job", "%(number)s jobs", number) % {"number": f"{number:,}"}
    if not number and jobs.rest is None:
        total, button = _("No job to change."), ""
    elif not number:
        total, button = _("No job found so far."), _("Search further")
    context = {
        **model_admin.admin_site.each_context(request),
        "title": title,
        "effect": effect,
        "warning": confirmation_warning(operation, jobs.job_ids),
        "button": button,
        "opts": model_admin.opts,
        "media": model_admin.media,
        **model_admin.database_bar_context(),
        "filters": filters.filter_labels,
        "total": total,
        "left_out": _(", ").join(describe_result_counts(operation, left_out)),
        "may_be_more": jobs.rest is not None,
        "verb": operation.verb,
        "jobs": confirm.job_table_rows(request, model_admin, jobs.job_ids[:MAX_EXAMPLES]),
        "shows_all": number <= MAX_EXAMPLES,
        "counts": _(", ").join(progress.describe(operation)),
        "hidden": _hidden_fields(jobs, progress._replace(counts=progress.counts + left_out)),
        "ticked": [name for name in _CHECKBOXES if name in request.POST],
        "note": request.POST.get("note", "").replace("\0", ""),
        "longest_note": NOTE_LENGTH,
        "back_query": request.GET.urlencode(),
    }
    if operation is REQUEUE:
        context["old"] = outdated_generations.outdated_jobs_table(request, model_admin, jobs.job_ids)
    elif operation is DISCARD:
        context["sequences"] = find_continuing_sequences(request, model_admin, _sequence_names(jobs))
    request.current_app = model_admin.admin_site.name
    return TemplateResponse(request, "admin/django_backwave/matching.html", context)


def _sequence_names(jobs: CountedJobs) -> set[str]:
    names = Job.objects.using(jobs.selection.using).values_list("sequence", flat=True)
    batches = batched(jobs.job_ids, store.BATCH_SIZE)
    return {name for batch in batches for name in names.filter(pk__in=batch) if name}


def _hidden_fields(jobs: CountedJobs, progress: _Progress) -> dict[str, Any]:
    # The ids need no signature, because the filter and the user's permissions still apply to each job.
    return {
        "counted": urlsafe_b64encode(b"".join(job_id.bytes for job_id in jobs.job_ids)).decode(),
        "start": jobs.start or "",
        "rest": jobs.rest or "",
        _LEFT_FIELD: progress.left,
        **{result.name: count for result, count in progress.counts.items() if count},
    }


def _read_confirmed_jobs(form: QueryDict, selection: Selection) -> CountedJobs | None:
    """Return the jobs that the posted form has counted, or None if no count was posted."""
    with _refusing_damaged_form():
        start, rest = (UUID(str(form[name])) if form.get(name) else None for name in ("start", "rest"))
        packed = urlsafe_b64decode(form.get("counted", ""))
        job_ids = [UUID(bytes=bytes(each)) for each in batched(packed, 16)]
    if "counted" not in form:
        return None
    return CountedJobs(selection=selection, job_ids=job_ids, start=start, rest=rest)


def _read_progress(form: QueryDict, operation: Operation) -> _Progress:
    with _refusing_damaged_form():
        counts = Counter({result: int(form.get(result.name) or 0) for result in operation.result_messages})
        return _Progress(counts, int(form.get(_LEFT_FIELD) or 0))


@contextmanager
def _refusing_damaged_form() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise BadRequest("The form is incomplete. Start again from the list.") from error


def _operation_url(model_admin: BaseJobAdmin, operation: Operation, query: QueryDict) -> str:
    return admin_url(f"job_matching_{operation.verb}", site=model_admin.admin_site.name, query=query)
