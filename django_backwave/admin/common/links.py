"""Builds links within the current admin site, which may not have registered every page."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.contrib.admin import AdminSite
from django.contrib.admin.utils import quote
from django.db.models import Model
from django.http import HttpRequest, QueryDict
from django.urls import NoReverseMatch, reverse
from django.utils.html import format_html
from django.utils.http import url_has_allowed_host_and_scheme
from django.utils.safestring import SafeString

from django_backwave.admin.lazy_imports import lazy_module
from django_backwave.core.text.user_input import find_job_ids
from django_backwave.models import Action, Job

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


def may_view_list(request: HttpRequest, site: AdminSite, model: type[Model]) -> bool:
    """Whether the site has a list of this model, and lets the user open it."""
    return site.is_registered(model) and site.get_model_admin(model).has_view_permission(request)


def viewable_job_urls(
    request: HttpRequest, site: AdminSite, job_ids: Iterable[UUID | None]
) -> dict[Any, str]:
    """Return the URLs of those of the jobs that still exist, and whose pages the user may open."""
    if not may_view_list(request, site, Job):
        return {}
    job_admin = site.get_model_admin(Job)
    jobs = job_admin.get_queryset(request).filter(pk__in=set(filter(None, job_ids))).order_by()
    return {
        job.pk: admin_url("job_change", job.pk, site=site.name)
        for job in jobs.defer(*getattr(job_admin, "list_defer", ()))
        if job_admin.has_view_permission(request, job)
    }


def job_id_of_action(action: Action) -> UUID | None:
    """Return the id of an action's job. *Run now* on a schedule stores the id of its job as the detail."""
    if action.schedule and action.verb == "run_now":
        return min(find_job_ids(action.detail or "")[0], default=None)
    return action.job_id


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
