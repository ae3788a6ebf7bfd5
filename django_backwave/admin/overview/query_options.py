"""The user's display options on the overview. They are kept in the query string, so a refresh keeps them."""

from typing import Literal, NamedTuple

from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.links import link_or_text

#: The maximum number of rows in an expanded section. It is capped because each row needs extra queries.
MAX_EXPANDED_ROWS = 200


def url_with_parameter(request: HttpRequest, name: str, *values: str) -> str:
    """Return the current page's URL with one query parameter replaced."""
    query = request.GET.copy()
    query.setlist(name, list(values))
    return f"?{query.urlencode()}"


def selection_parameter(request: HttpRequest, kind: str) -> str:
    """Return the name of the query parameter that selects a "job" or a "queue".

    It has a prefix on a project's own page, where ``?job=`` and ``?queue=`` may mean something else.
    """
    match = request.resolver_match
    if match and match.url_name == "app_list" and match.kwargs.get("app_label") == "django_backwave":
        return kind
    return f"backwave_{kind}"


def charts_url(request: HttpRequest, **selected: str) -> str:
    """Return the URL of the charts for a ``job`` or ``queue``, or without either for all jobs."""
    query = request.GET.copy()
    for name in ("job", "queue"):
        query.setlist(selection_parameter(request, name), [selected[name]] if name in selected else [])
    return f"?{query.urlencode()}#bw-work"


def charts_link(request: HttpRequest, kind: Literal["job", "queue"], name: str) -> str:
    """Render a link to the charts of one job name or queue."""
    return format_html(
        '<a class="bw-charts-link" href="{}" aria-label="{}">{}</a>',
        charts_url(request, **{kind: name}),
        _("Charts of %(name)s") % {"name": name},
        _("Charts"),
    )


class ExpandableSection(NamedTuple):
    """A section of the overview that shows only ``collapsed_rows`` rows until the user expands it."""

    request: HttpRequest
    name: str
    collapsed_rows: int

    @property
    def is_expanded(self) -> bool:
        """Whether the user has expanded this section."""
        return self.name in self.request.GET.getlist("more")

    @property
    def row_limit(self) -> int:
        """The number of rows to show."""
        return MAX_EXPANDED_ROWS if self.is_expanded else self.collapsed_rows

    def render_footer(self, total: int) -> str:
        """Return the line below the rows: the number of hidden rows, and a link to expand or collapse."""
        if total <= self.collapsed_rows:
            return ""
        more = display.and_n_more_text(total - self.row_limit)
        if not self.is_expanded:
            return link_or_text(self._toggle_url(), more)
        fewer = link_or_text(self._toggle_url(), _("Show fewer"))
        return format_html("{} · {}", more, fewer) if more else fewer

    def _toggle_url(self) -> str:
        opened = set(self.request.GET.getlist("more")) ^ {self.name}
        return f"{url_with_parameter(self.request, 'more', *sorted(opened))}#bw-{self.name}"
