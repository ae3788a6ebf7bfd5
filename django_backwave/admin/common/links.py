"""Links to our pages, on the site of the admin on which they are shown: a site may have only some of them."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.contrib.admin.utils import quote
from django.http import HttpRequest, QueryDict
from django.urls import NoReverseMatch, reverse
from django.utils.html import format_html
from django.utils.http import url_has_allowed_host_and_scheme
from django.utils.safestring import SafeString

from django_backwave.admin.lazy_imports import later

if TYPE_CHECKING:
    from django_backwave.admin.common import display
else:
    display = later("admin.common.display")


def address(page: str, *keys: Any, site: str, query: QueryDict | Mapping[str, Any] | None = None) -> str:
    """Return the address of a page, "job_change" say, of the row with a key; "" if the site has no such."""
    name, args = f"admin:django_backwave_{page}", [quote(key) for key in keys]
    try:
        return reverse(name, args=args, current_app=site, query=query)
    except NoReverseMatch:
        return ""


def linked(url: str, text: Any) -> SafeString:
    """Return a text that leads to an address, if there is one."""
    return format_html('<a href="{}">{}</a>', url, text) if url else format_html("{}", text)


def job_link(job_id: UUID, site: str) -> SafeString:
    """Return a job's short id, which leads to its page."""
    return linked(address("job_change", job_id, site=site), display.short_id(job_id))


def back_or(request: HttpRequest, default: str) -> str:
    """Return the address that a form sent as ``next``, if it is on this site."""
    back = request.POST.get("next", "")
    return (
        back if back.isprintable() and url_has_allowed_host_and_scheme(back, allowed_hosts=None) else default
    )
