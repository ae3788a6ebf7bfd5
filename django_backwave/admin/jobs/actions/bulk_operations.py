"""Cancels, requeues or discards all jobs that match a list's filters, after confirming their number.

Each request commits a few batches and then offers to continue, so that no request times out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import Any, NamedTuple
from uuid import UUID

from django.contrib import messages
from django.core.exceptions import BadRequest, PermissionDenied, ValidationError
from django.db import connections
from django.db.models import Q
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.template.response import TemplateResponse
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_backwave.admin.common import display
from django_backwave.admin.common.base import VIEW_PAYLOAD
from django_backwave.admin.common.filters import (
    PHASES,
    STATES,
    ErrorFilter,
    ExactNameFilter,
    NameFilter,
    QueueFilter,
    StateFilter,
    TagFilter,
)
from django_backwave.admin.common.links import admin_url
from django_backwave.admin.jobs.access import BaseJobAdmin
from django_backwave.admin.jobs.actions import confirm, outdated_generations
from django_backwave.admin.jobs.actions.continuing_sequences import find_continuing_sequences
from django_backwave.admin.jobs.actions.logged_operation import write_admin_log
from django_backwave.admin.jobs.actions.operation_messages import describe_result_counts, show_counts_message
from django_backwave.admin.jobs.changelist.time_filters import SinceFilter, UntilFilter, parse_timestamp
from django_backwave.admin.jobs.changelist.wait_filters import (
    WAIT_LABELS,
    LaneFilter,
    SequenceFilter,
    WaitsFilter,
)
from django_backwave.admin.jobs.operation_forms import parse_discard_form, parse_requeue_form
from django_backwave.admin.jobs.operations import CANCEL, DISCARD, REQUEUE, Operation, actor_of
from django_backwave.base.ids import new_id
from django_backwave.base.timestamps import to_project_datetime
from django_backwave.conf import jobs_database
from django_backwave.core.bounds import NOTE_LENGTH
from django_backwave.core.states import GIVEN_UP, REQUEUEABLE, JobState
from django_backwave.store.operate import bulk as store

#: The maximum number of batches of jobs that one request changes, before it asks the user to continue.
MAX_BATCHES = 5

#: The maximum number of searches for the next batch in one request. Unlike ``MAX_BATCHES``, this also counts
#: searches that find no matching job, so that a request ends in time even if matches are rare.
MAX_SCANS = 40

#: The confirmation form's checkboxes. They keep their values when the user continues with more batches.
_CHECKBOXES = ("keep_failures", "spare_outdated", "spare_cancelled", "done")

#: The filters that bulk operations support, each with its label. Any other filter disables the operations.
SUPPORTED_FILTERS = {
    str(each.parameter_name): (each, label)
    for each, label in (
        (StateFilter, gettext_lazy("State")),
        (WaitsFilter, gettext_lazy("Waits for")),
        (QueueFilter, gettext_lazy("Queue")),
        (NameFilter, gettext_lazy("Name contains")),
        (ExactNameFilter, gettext_lazy("Name")),
        (ErrorFilter, gettext_lazy("Error")),
        (LaneFilter, gettext_lazy("Lane")),
        (SequenceFilter, gettext_lazy("Sequence")),
        (TagFilter, gettext_lazy("Tag")),
        (SinceFilter, gettext_lazy("Due or finished since")),
        (UntilFilter, gettext_lazy("Due or finished before")),
    )
}

#: For each operation: the page's title, a description of the effect, and the button's label.
_PAGE_TEXTS = {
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
            "Dead-lettered, quarantined and cancelled jobs become due now, unless another job of their key "
            "is unfinished. The jobs that were cancelled because of them come back too. Discarded jobs and "
            "all others stay as they are."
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
    if (selection := _parse_list_filters(query, request, model_admin)) is None:
        return []
    state = JobState.WAITING if query.get("waits") else selection.state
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
    """Ask for confirmation on GET. On POST, run a few batches, and offer to continue if jobs remain."""
    if not (model_admin.has_view_permission(request) and model_admin.allows(request, operation)):
        raise PermissionDenied
    if (selection := _parse_list_filters(request.GET, request, model_admin)) is None:
        raise BadRequest(
            f"Only valid filters by {', '.join(SUPPORTED_FILTERS)} can select all matching jobs."
        )
    if request.method != "POST":
        if operation is CANCEL and _has_uuid_order_bug(connections[jobs_database()]):
            text = _("This MariaDB release will miss some jobs. Upgrade it, or use cancel_matching().")
            messages.warning(request, text)
        start, total = _find_start_id_and_count_matches(operation, selection)
        return _render_page(request, model_admin, operation, selection, total=total, before=start)
    counts, before = _read_progress_from_form(request.POST, operation)
    try:
        run_batch = _make_batch_runner(request, operation, selection)
    except ValidationError as error:
        messages.error(request, " ".join(error.messages))
        return _render_page(
            request,
            model_admin,
            operation,
            selection,
            total=_find_start_id_and_count_matches(operation, selection)[1],
            before=before,
        )
    results, before = _run_batches(request, operation, run_batch, before)
    counts += Counter(results.values())
    if before is not None:
        return _render_page(request, model_admin, operation, selection, counts=counts, before=before)
    spared = [_("cancelled and expired jobs left out")] if "spare_cancelled" in request.POST else []
    show_counts_message(
        request,
        operation,
        counts,
        describe_result_counts(operation, counts) + spared or [_("Nothing matched.")],
    )
    return HttpResponseRedirect(
        admin_url("job_changelist", site=model_admin.admin_site.name, query=request.GET)
    )


def _has_uuid_order_bug(connection: Any) -> bool:
    """Whether this is a MariaDB release that sorts UUIDs by their last bytes (bug MDEV-29959).

    "Cancel all" relies on newer ids sorting after older ones, so it misses some jobs on such a server.
    """
    version = connection.mysql_version if getattr(connection, "mysql_is_mariadb", False) else ()
    return (10, 7) <= version < (10, 11, 5) or (11,) <= version < (11, 0, 3)


def _make_batch_runner(
    request: HttpRequest, operation: Operation, selection: _JobSelection
) -> Callable[..., store.BatchResult]:
    """Return a function that runs the operation on one batch. Raises ValidationError for an invalid form."""
    options: dict[str, Any] = {"actor": actor_of(request), "using": jobs_database()}
    if operation is CANCEL:
        return partial(store.cancel_batch, selection.where, **options)
    options["state"] = selection.state
    if operation is DISCARD:
        return partial(store.discard_batch, selection.where, **parse_discard_form(request.POST), **options)
    spared = Q(state=JobState.CANCELLED.value) if "spare_cancelled" in request.POST else Q()
    return partial(
        store.requeue_batch, selection.where & ~spared, **parse_requeue_form(request.POST), **options
    )


def _run_batches(
    request: HttpRequest,
    operation: Operation,
    run_batch: Callable[..., store.BatchResult],
    before: UUID | None,
) -> tuple[dict[UUID, Enum], UUID | None]:
    """Run as many batches as one request may.

    Return the result for each job, and the id from which the next request continues (None if finished).
    """
    results: dict[UUID, Enum] = {}
    batches = scans = 0
    while batches < MAX_BATCHES and scans < MAX_SCANS:
        batch = run_batch(before=before)
        write_admin_log(request, operation, batch.results)
        results |= batch.results
        before = batch.before
        if before is None:
            break
        if batch.results:
            batches += 1
        scans += 1
    return results, before


def _render_page(
    request: HttpRequest,
    model_admin: BaseJobAdmin,
    operation: Operation,
    selection: _JobSelection,
    *,
    total: store.MatchCount | None = None,
    counts: Counter[Enum] | None = None,
    before: UUID | None = None,
) -> HttpResponse:
    title, effect, button = _PAGE_TEXTS[operation.verb]
    context = {
        **model_admin.admin_site.each_context(request),
        "title": title,
        "effect": effect,
        "button": button,
        "opts": model_admin.opts,
        "media": model_admin.media,
        **model_admin.database_bar_context(),
        "filters": selection.filter_labels,
        "total": total and _describe_match_count(total),
        "verb": operation.verb,
        "jobs": confirm.job_table_rows(request, model_admin, total.examples) if total else [],
        "old": outdated_generations.outdated_jobs_table(request, model_admin, total.keyed) if total else None,
        "sequences": find_continuing_sequences(request, model_admin, total.sequences) if total else None,
        "shows_all": total and total.exact and total.number == len(total.examples),
        "counts": _(", ").join(describe_result_counts(operation, counts)) if counts else "",
        "hidden": {result.name: counts[result] for result in operation.result_messages if counts[result]}
        if counts
        else {},
        "before": before,
        "cancelled": _describe_cancelled_count(selection)
        if total and operation is REQUEUE and selection.state is None
        else "",
        "ticked": [name for name in _CHECKBOXES if name in request.POST],
        "note": request.POST.get("note", "").replace("\0", ""),
        "longest_note": NOTE_LENGTH,
        "back_query": request.GET.urlencode(),
    }
    request.current_app = model_admin.admin_site.name
    return TemplateResponse(request, "admin/django_backwave/matching.html", context)


def _read_progress_from_form(form: QueryDict, operation: Operation) -> tuple[Counter[Enum], UUID | None]:
    """Return the result counts so far and the id to continue from, from the form's hidden fields."""
    try:
        counts = Counter({result: int(form.get(result.name) or 0) for result in operation.result_messages})
        before = UUID(str(form["before"])) if form.get("before") else None
    except ValueError as error:
        raise BadRequest("The form is incomplete. Start again from the list.") from error
    return counts, before


class _JobSelection(NamedTuple):
    """The jobs that match the list's filters and that the user may see."""

    where: Q
    state: JobState | None
    filter_labels: list[tuple[Any, Any]]


def _parse_list_filters(
    query: QueryDict, request: HttpRequest, model_admin: BaseJobAdmin
) -> _JobSelection | None:
    """Parse the list's filters. Return None if one is invalid, unsupported or not allowed for this user."""
    if not set(query) <= set(SUPPORTED_FILTERS):
        return None
    if "tag" in query and not request.user.has_perm(VIEW_PAYLOAD):
        return None
    where, values = model_admin.visible(request), dict[str, Any]()
    for name, (kind, _label) in SUPPORTED_FILTERS.items():
        spec = kind(request, dict(query.lists()), model_admin.model, model_admin)
        if spec.problem:
            return None
        if (value := spec.value()) is not None:
            where, values[name] = where & spec.condition(value), value
    if values.get("state") in PHASES and not model_admin.has_builtin_state_filter(request):
        return None
    labels = [
        (SUPPORTED_FILTERS[name][1], _describe_filter_value(name, value)) for name, value in values.items()
    ]
    return _JobSelection(where, STATES.get(values.get("state", "")), labels)


def _describe_filter_value(name: str, value: str) -> Any:
    match name:
        case "state":
            return dict(StateFilter.options)[value]
        case "waits":
            return WAIT_LABELS[value]
        case "lane" if "/" not in value:
            return _("every lane of the limit %(limit)s") % {"limit": value}
        case "since" | "until":
            return display.timestamp(to_project_datetime(parse_timestamp(value)))
    return value


def _find_start_id_and_count_matches(
    operation: Operation, selection: _JobSelection
) -> tuple[UUID, store.MatchCount]:
    """Return the id at which the operation starts, and the number of jobs that match now.

    The start id excludes jobs that are enqueued (for a cancel) or that end (otherwise) after this moment.
    So the operation doesn't reach newer jobs than those that the user has confirmed.
    """
    using = jobs_database()
    if operation is CANCEL:
        return new_id(), store.count(selection.where & store.CANCELLABLE, using=using)
    start = store.initial_requeue_cursor(using=using)
    count = store.count_requeueable if operation is REQUEUE else store.count_discardable
    return start, count(selection.where, state=selection.state, using=using)


def _describe_cancelled_count(selection: _JobSelection) -> str:
    """Describe how many of the selected jobs were cancelled or expired, or return "" if there are none."""
    where = selection.where & store.CANCELLED_DIRECTLY
    found = store.count_requeueable(where, state=JobState.CANCELLED, using=jobs_database())
    return _describe_match_count(found) if found.number or not found.exact else ""


def _describe_match_count(total: store.MatchCount) -> str:
    number = f"{total.number:,}"
    if total.exact:
        return ngettext("%(number)s job", "%(number)s jobs", total.number) % {"number": number}
    return _("At least %(number)s jobs (not all were counted)") % {"number": number}


def _operation_url(model_admin: BaseJobAdmin, operation: Operation, query: QueryDict) -> str:
    return admin_url(f"job_matching_{operation.verb}", site=model_admin.admin_site.name, query=query)
