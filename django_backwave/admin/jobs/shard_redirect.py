"""Redirects to a job that the user looked for on the admin site of the wrong database."""

from collections.abc import Collection
from functools import partial
from uuid import UUID

from django.contrib import messages
from django.contrib.admin.views.main import SEARCH_VAR
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_backwave.admin.common import databases
from django_backwave.admin.common.base import ReadOnlyAdmin
from django_backwave.admin.common.links import admin_url, link_or_text
from django_backwave.admin.common.routing import original_routing, using_database
from django_backwave.conf import jobs_database
from django_backwave.core.bridge import DELIVER


def redirect_to_other_database(
    job_admin: ReadOnlyAdmin, request: HttpRequest, ids: Collection[UUID], *, may_leave: bool
) -> HttpResponse | None:
    """Look in the other databases for job ids that were not found in the current one.

    If ``may_leave`` is true and exactly one job is found, return a redirect to that job's page. Otherwise,
    tell the user which databases have the jobs, and return None.
    """
    text, sites = " ".join(sorted(map(str, ids))), databases.site_names_by_alias(job_admin.admin_site)
    found = _search_other_databases(job_admin, request, text)
    if may_leave and len(found) == 1:
        [(job_id, alias)] = found.items()
        if alias in sites:
            messages.info(request, _("This job is in the database %(database)s.") % {"database": alias})
            return HttpResponseRedirect(admin_url("job_change", job_id, site=sites[alias]))
    for alias in dict.fromkeys(found.values()):
        notice = _("The database %(database)s has jobs that you look for.") % {"database": alias}
        link = databases.missing_sites_hint()
        if alias in sites:
            link = link_or_text(
                admin_url("job_changelist", site=sites[alias], query={SEARCH_VAR: text}), _("Show them")
            )
        messages.info(request, format_html("{} {}", notice, link))
    return None


def _search_other_databases(job_admin: ReadOnlyAdmin, request: HttpRequest, text: str) -> dict[UUID, str]:
    here = jobs_database()
    with original_routing():
        aliases = dict.fromkeys([jobs_database(), *databases.aliases_with_own_site()])
    found: dict[UUID, str] = {}
    for metrics in databases.metrics_readers([alias for alias in aliases if alias != here]):
        for job_id, name in (
            metrics.read(partial(_search_database, job_admin, request, text, metrics.using)) or ()
        ):
            # An outbox's delivery job has the same id as the job that it delivers. Prefer the real job.
            if name != DELIVER or job_id not in found:
                found[job_id] = metrics.using
        if metrics.failed:
            notice = _("The database %(database)s can't be read. What you look for may be there.")
            messages.warning(request, notice % {"database": metrics.using})
    return found


def _search_database(
    job_admin: ReadOnlyAdmin, request: HttpRequest, text: str, alias: str
) -> list[tuple[UUID, str]]:
    with using_database(alias):
        jobs, _duplicates = job_admin.get_search_results(request, job_admin.get_queryset(request), text)
        return list(jobs.values_list("pk", "name"))
