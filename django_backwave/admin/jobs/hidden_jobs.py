"""Detects whether a project's admin hides some jobs from a user, who then must not see overall metrics."""

from django.contrib.admin.sites import all_sites
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest

from django_backwave.admin.common.databases import main_site_of
from django_backwave.admin.jobs.access import BaseJobAdmin
from django_backwave.models import Job


def hides_jobs(request: HttpRequest) -> bool:
    """Whether a custom ``get_queryset`` filters the jobs for this user, on any site that they may access."""
    mains = {main_site_of(site) for site in all_sites}  # shard sites are copies of a main site
    sites = [site for site in mains if site.is_registered(Job) and site.has_permission(request)]
    pages = [site.get_model_admin(Job) for site in sites]
    try:
        queries = [
            page.get_queryset(request).query
            for page in pages
            if type(page).get_queryset is not BaseJobAdmin.get_queryset
        ]
    except (AttributeError, PermissionDenied):  # the override may rely on state that only admin views set
        return True
    return any(query.where or query.is_sliced or query.combinator for query in queries)
