"""Builds absolute URLs of the admin's pages, without a request from which to take the host."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING

from django.conf import settings
from django.urls import NoReverseMatch, get_resolver, reverse, set_script_prefix

from django_backwave import conf
from django_backwave.models import Job

if TYPE_CHECKING:  # a system check imports this module, and should not load monitoring's reads
    from django_backwave.monitoring.findings import Concern

_DOMAIN = re.compile(r"([\w-]+\.)+(?!(localhost|local|internal)$)[a-z][\w-]*", re.IGNORECASE)


def site_origin() -> str:
    """Return ``SITE_URL``, or else the first public domain in ``ALLOWED_HOSTS``, or else an empty string."""
    domains = filter(_DOMAIN.fullmatch, (host.removeprefix(".") for host in settings.ALLOWED_HOSTS))
    return str(conf.value("SITE_URL") or next((f"https://{each}" for each in domains), "")).rstrip("/")


def admin_url(using: str, concern: Concern | None = None) -> str:
    """Return the URL of the admin list that shows a problem, or else of the overview; empty without admin."""
    set_script_prefix(settings.FORCE_SCRIPT_NAME or "/")  # Django sets it only in the main thread
    with suppress(Exception):  # an error in the URLconf must not prevent the alert
        return site_origin() + _admin_path(using, concern)
    return ""


def _admin_path(using: str, concern: Concern | None) -> str:
    # Import here, because a project may have no admin.
    from django.contrib.admin.sites import all_sites

    from django_backwave.admin.common.databases import database_site_name, main_site_of

    mounted = get_resolver().app_dict["admin"]
    sites = (site for site in all_sites if site.name in mounted and site.is_registered(Job))
    main = min((main_site_of(site) for site in sites), key=lambda site: (site.name != "admin", site.name))
    if concern and concern.model:
        for site in [
            database_site_name(main, using),
            *([main.name] if using == conf.usual_database() else []),
        ]:
            with suppress(NoReverseMatch):
                return reverse(f"{site}:django_backwave_{concern.model}_changelist", query=concern.query)
    return reverse(f"{main.name}:app_list", args=["django_backwave"])
