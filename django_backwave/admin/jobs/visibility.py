"""Tells the metrics and the health check whether a project's admin hides jobs from a login."""

from django.contrib.admin.sites import all_sites
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest

from django_backwave.admin.common.databases import main_of
from django_backwave.admin.jobs.access import JobAccess
from django_backwave.models import Job


def hides_jobs(request: HttpRequest) -> bool:
    """Whether a site that the user may enter filters the jobs for them with a ``get_queryset`` of its own."""
    mains = {main_of(site) for site in all_sites}  # the site of each shard has the same pages
    sites = [site for site in mains if site.is_registered(Job) and site.has_permission(request)]
    pages = [site.get_model_admin(Job) for site in sites]
    try:
        queries = [
            page.get_queryset(request).query
            for page in pages
            if type(page).get_queryset is not JobAccess.get_queryset
        ]
    except (AttributeError, PermissionDenied):  # it needs something that only the admin's own views give it
        return True
    return any(query.where or query.is_sliced or query.combinator for query in queries)
