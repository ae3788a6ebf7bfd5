"""The user's display options on the overview. They are kept in the query string, so a refresh keeps them."""

from typing import NamedTuple

from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.links import linked

#: The maximum number of rows in an expanded section. Each row costs queries.
MOST_OPENED = 200


def address_with(request: HttpRequest, name: str, *values: str) -> str:
    """Return the current page's URL with one query parameter replaced."""
    query = request.GET.copy()
    query.setlist(name, list(values))
    return f"?{query.urlencode()}"


class Part(NamedTuple):
    """A section of the overview that shows only ``collapsed_rows`` rows until the user expands it."""

    request: HttpRequest
    name: str
    usual: int

    @property
    def is_open(self) -> bool:
        """Whether the user has expanded this section."""
        return self.name in self.request.GET.getlist("more")

    @property
    def most(self) -> int:
        """The number of rows to show."""
        return MOST_OPENED if self.is_open else self.usual

    def rest(self, total: int) -> str:
        """Return the line below the rows: the number of hidden rows, and a link to expand or collapse."""
        if total <= self.usual:
            return ""
        more = display.and_more(total - self.most)
        if not self.is_open:
            return linked(self._toggled(), more)
        fewer = linked(self._toggled(), _("Show fewer"))
        return format_html("{} · {}", more, fewer) if more else fewer

    def _toggled(self) -> str:
        opened = set(self.request.GET.getlist("more")) ^ {self.name}
        return f"{address_with(self.request, 'more', *sorted(opened))}#bw-{self.name}"
