"""What the user has chosen on the overview. It is all in the address, so a refresh keeps it."""

from typing import NamedTuple

from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.links import linked

#: The most rows of a part that was opened: each of them costs reads.
MOST_OPENED = 200


def address_with(request: HttpRequest, name: str, *values: str) -> str:
    """Return this page's address with one choice changed."""
    query = request.GET.copy()
    query.setlist(name, list(values))
    return f"?{query.urlencode()}"


class Part(NamedTuple):
    """A part of the page that shows ``usual`` rows until somebody asks for the rest."""

    request: HttpRequest
    name: str
    usual: int

    @property
    def is_open(self) -> bool:
        """Whether somebody has asked for the rest."""
        return self.name in self.request.GET.getlist("more")

    @property
    def most(self) -> int:
        """The rows to show."""
        return MOST_OPENED if self.is_open else self.usual

    def rest(self, total: int) -> str:
        """Return the line below the rows: how many are left out, and the link that opens or closes them."""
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
