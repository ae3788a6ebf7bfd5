"""A changelist with keyset pagination."""

from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

from django.contrib import messages
from django.contrib.admin.views.main import ChangeList
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.admin.common.filters import PHASES, InputFilter
from django_backwave.admin.common.paging import MAX_SCANNED_ROWS, Page, PaginationPlan, RowPosition, read_page
from django_backwave.core.text.user_input import find_job_ids
from django_backwave.models.readable import has_valid_types, read_unfiltered_first, require_readable
from django_backwave.monitoring.reads.disable_jit import without_jit

BEFORE_VAR, AFTER_VAR = "before", "after"


class KeysetChangeList(ChangeList):
    """A changelist that never counts rows and has no page numbers.

    The link to another page carries the sort key of the row next to that page, in ``?before=`` or
    ``?after=``.
    """

    model_admin: Any

    def __init__(self, request: HttpRequest, *args: Any, **options: Any) -> None:
        self._positions = {name: request.GET[name] for name in (BEFORE_VAR, AFTER_VAR) if name in request.GET}
        self.before_url = self.after_url = self.searched = ""
        self.before_label = self.after_label = ""
        super().__init__(request, *args, **options)
        self.search_help_text = self.model_admin.get_search_help_text(request)
        if not self.is_popup:  # Django's title, "Select … to change", would be wrong here
            self.title = str(capfirst(self.opts.verbose_name_plural))

    def get_queryset(self, request: HttpRequest, *args: Any, **options: Any) -> QuerySet[Any]:
        """Remove ``?before=`` and ``?after=``, which Django would treat as filters and copy into links."""
        for name in (BEFORE_VAR, AFTER_VAR):
            self.params.pop(name, None)
            self.filter_params.pop(name, None)
        return super().get_queryset(request, *args, **options)

    def get_results(self, request: HttpRequest) -> None:
        """Read the rows of the requested page, and set the attributes that Django's templates expect."""
        page = self._read_results(request)
        self.model_admin.annotate_rows(request, page.rows)
        self.result_list = page.rows
        # Report the page's size as both counts, so Django's templates show neither a total nor "select all".
        self.result_count = self.full_result_count = len(page.rows)
        self.show_full_result_count = False
        self.show_admin_actions = bool(page.rows)
        self.can_show_all = False
        self.multi_page = False

    @property
    def paginator(self) -> None:
        """Return None, because this changelist has no numbered pages."""
        return None

    @property
    def other_params(self) -> dict[str, Any]:
        """The query parameters that the filter form keeps in hidden inputs: the search and custom filters."""
        fields = {spec.parameter_name for spec in self._input_filters}
        return {name: value for name, value in self.params.items() if name not in fields}

    @property
    def _input_filters(self) -> list[InputFilter]:
        return [spec for spec in self.filter_specs if isinstance(spec, InputFilter)]

    def _read_results(self, request: HttpRequest) -> Page:
        if problems := [spec.problem for spec in self._input_filters if spec.problem]:
            messages.error(request, " ".join(problems))
            return Page()
        search = self.model_admin.short_id_search_condition(self.query) if self.query.strip() else Q()
        text_search = self.model_admin.text_search_condition(request, self.query)
        if search is None:
            rows = list(self.queryset.defer(*self.model_admin.list_defer)[: self.list_per_page])
            if rows or not text_search:  # a UUID that is not a job's id may still match an argument
                return Page(rows=rows)
        page = self._read_keyset_page(request, (search or Q()) | text_search)
        if text_search:
            page = self._drop_unviewable_search_results(request, page)
        for spec in () if page.rows else self._input_filters:
            if (typed := spec.value()) and (hint := spec.no_results_hint(typed, self.root_queryset)):
                messages.warning(request, hint)
        return page

    def _drop_unviewable_search_results(self, request: HttpRequest, page: Page) -> Page:
        """Remove the search results that the user may not open, unless they were found by their id.

        That a job matches a search text would reveal something about its arguments.
        """
        full, short = find_job_ids(self.query)
        rows = [
            row
            for row in page.rows
            if row.pk.hex.endswith(tuple(short)) or self.model_admin.has_view_permission(request, row)
        ]
        if not (rows or full or short or self._positions):
            messages.warning(request, _("The search looks for a whole word or number."))
        return replace(page, rows=rows)

    def _read_keyset_page(self, request: HttpRequest, search: Q) -> Page:
        values = {str(spec.parameter_name): spec.value() for spec in self.filter_specs}  # type: ignore[attr-defined]
        if values.get("state") in PHASES and "state" not in {
            spec.parameter_name for spec in self._input_filters
        }:
            # A project has replaced the state filter, and its "retrying" or "due" may mean something else
            # than BackWave's. So don't choose an index by that value.
            del values["state"]
        plan = self.model_admin.get_pagination_plan(values)
        plan = replace(plan, unindexed=plan.unindexed & search)
        if plan.truncated_at is not None:
            text = _("Only %(most)s of these jobs are shown. Choose a queue or a lane to see others.")
            messages.info(request, text % {"most": f"{plan.truncated_at:,}"})
        forward = BEFORE_VAR not in self._positions
        rows = self._apply_custom_filters(request)
        try:
            start = self._parse_page_position(plan)
        except ValueError:  # a malformed page link; Django's own error handling would drop all filters
            messages.warning(request, _("The URL names no page of this list. This is the first page."))
            start, forward = None, True

        def read() -> Page:
            with without_jit(rows.db) if plan.unindexed else nullcontext():
                page = read_page(rows, plan, size=self.list_per_page, start=start, forward=forward)
            require_readable(all(map(has_valid_types, page.rows)))
            return page

        page = read_unfiltered_first(read, partial(self.model_admin.warn_about_unreadable_rows, request))
        self._set_page_links(page, plan)
        return page

    def _apply_custom_filters(self, request: HttpRequest) -> Any:
        """Return the queryset with the project's custom filters applied.

        BackWave's built-in filters are left out here, because the ``PaginationPlan`` contains them.
        """
        rows = self.root_queryset.defer(*self.model_admin.list_defer)
        for spec in self.filter_specs:
            if not isinstance(spec, InputFilter):
                kept = spec.queryset(request, rows)
                rows = rows if kept is None else kept
        return rows

    def _parse_page_position(self, plan: PaginationPlan) -> RowPosition | None:
        for token in self._positions.values():
            return RowPosition.parse(token, self.model, timed=plan.key is not None)
        return None

    def _set_page_links(self, page: Page, plan: PaginationPlan) -> None:
        self.before_label, self.after_label = self.model_admin.page_link_labels(plan)
        if page.before is not None:
            self.before_url = self.get_query_string({BEFORE_VAR: page.before.to_url_token()})
        if page.after is not None:
            self.after_url = self.get_query_string({AFTER_VAR: page.after.to_url_token()})
        if page.searched_to is not None:
            self.searched = _partial_search_message(page.rows, self.opts.verbose_name_plural)


def _partial_search_message(rows: Sequence[Any], plural: Any) -> str:
    found = ngettext("%(count)d found", "%(count)d found", len(rows)) % {"count": len(rows)}
    text = _("Searched %(window)s %(rows)s, %(found)s. You can search further.")
    return text % {"window": f"{MAX_SCANNED_ROWS:,}", "rows": plural, "found": found}
