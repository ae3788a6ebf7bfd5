"""Warns the admin's user of requeued jobs whose key has a newer generation."""

from collections.abc import Mapping
from uuid import UUID

from django.contrib import messages
from django.http import HttpRequest
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.admin.display import short_id
from django_backwave.admin.links import address, linked
from django_backwave.conf import jobs_database
from django_backwave.core.actions import RequeueResult
from django_backwave.store.operate import outdated

#: The most jobs that the warning links to. The log names all of them.
MOST_NAMED = 5


def warn(request: HttpRequest, results: Mapping[UUID, object], *, site: str) -> None:
    """Name those of an operation's jobs that it has requeued with arguments that may be stale."""
    requeued = [job_id for job_id, result in results.items() if result is RequeueResult.REQUEUED]
    old = sorted(outdated.among(requeued, using=jobs_database()))
    if not old:
        return
    text = ngettext(
        "{count} requeued job runs with its old arguments after a newer job of its key: {jobs}. If they are "
        "stale, cancel it. If it has started, enqueue the current work again.",
        "{count} requeued jobs run with their old arguments after newer jobs of their keys: {jobs}. Cancel "
        "those that are stale. Where one has started, enqueue the current work again.",
        len(old),
    )
    links: list[str] = [linked(address("job_change", pk, site=site), short_id(pk)) for pk in old[:MOST_NAMED]]
    if len(old) > MOST_NAMED:
        links.append(_("and others, which the log names as action=old_generation"))
    jobs = format_html_join(", ", "{}", zip(links))
    messages.warning(request, format_html(text, count=f"{len(old):,}", jobs=jobs))
