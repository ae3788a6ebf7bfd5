"""Builds links within the current admin site, which may not have registered every page."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.contrib.admin.utils import quote
from django.http import HttpRequest, QueryDict
from django.urls import NoReverseMatch, reverse
from django.utils.html import format_html
from django.utils.http import url_has_allowed_host_and_scheme
from django.utils.safestring import SafeString

from django_backwave.admin.lazy_imports import lazy_module

if TYPE_CHECKING:
    from django_backwave.admin.common import display
else:
    display = lazy_module("admin.common.display")


def admin_url(page: str, *keys: Any, site: str, query: QueryDict | Mapping[str, Any] | None = None) -> str:
    """Return the URL of a page such as "job_change", or "" if the site doesn't have that page."""
    name, args = f"admin:django_backwave_{page}", [quote(key) for key in keys]
    try:
        return reverse(name, args=args, current_app=site, query=query)
    except NoReverseMatch:
        return ""


def link_or_text(url: str, text: Any) -> SafeString:
    """Render text as a link, or as plain text if the URL is empty."""
    return format_html('<a href="{}">{}</a>', url, text) if url else format_html("{}", text)


def job_link(job_id: UUID, site: str) -> SafeString:
    """Render a job's short id as a link to its page."""
    return link_or_text(admin_url("job_change", job_id, site=site), display.short_id(job_id))


def next_url_or(request: HttpRequest, default: str) -> str:
    """Return the form's ``next`` URL if it is a local one, or else ``default``."""
    back = request.POST.get("next", "")
    return (
        back if back.isprintable() and url_has_allowed_host_and_scheme(back, allowed_hosts=None) else default
    )
