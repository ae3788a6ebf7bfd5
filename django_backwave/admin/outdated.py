"""Shows, before a requeue, the jobs whose key has a newer generation."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.admin import display, rows
from django_backwave.admin.links import address, linked
from django_backwave.admin.table import TEXT, Table
from django_backwave.conf import jobs_database
from django_backwave.store.operate import outdated
from django_backwave.store.reads import generations

if TYPE_CHECKING:
    from django_backwave.admin.jobs import JobAdmin

#: The most rows. The link to the list has all their ids, and servers limit the length of an address.
MOST = 50


def table(request: HttpRequest, model_admin: JobAdmin, job_ids: Collection[UUID]) -> Table | None:
    """Return those of the jobs that are old generations, or None.

    Also those whose newest is requeued with them: it may have run by the time that a later slice takes them.
    """
    using, site = jobs_database(), model_admin.admin_site.name
    newest = outdated.among(job_ids, using=using)
    if not newest:
        return None
    shown = sorted(newest, reverse=True)[: min(MOST, model_admin.list_per_page)]
    visible: Any = model_admin.get_queryset(request)
    jobs = list(visible.filter(pk__in=shown).defer(*model_admin.list_defer).readable().order_by("-pk"))
    details = model_admin.details(request, jobs)
    newer_ids = visible.filter(pk__in=[newest[pk] for pk in shown]).values_list("pk", flat=True)
    newer = {
        pk: format_html("{} {}", _link(pk, site), display.state_badge(job))
        for pk, job in generations.states_of(newer_ids, using=using).items()
    }
    title = ngettext(
        "%(count)s job is older than its key's newest job",
        "%(count)s jobs are older than their keys' newest jobs",
        len(newest),
    )
    in_list = address("job_changelist", site=site, query={"q": " ".join(map(str, shown))})
    text = _(
        "A requeue skips such a job while another of its key is unfinished. Otherwise it runs with its old "
        "arguments, and may undo the newer job's work. To discard stale ones first, {open}."
    )
    return Table(
        title % {"count": f"{len(newest):,}"},
        {_("Job"): TEXT, _("Name"): TEXT, _("Newest job of its key"): TEXT},
        [
            (_link(job.pk, site), rows.name_cell(job, details[job.pk]), newer.get(newest[job.pk], _("gone")))
            for job in jobs
        ],
        more=format_html(text, open=linked(in_list, _opening(len(shown), len(newest)))),
    )


def _link(job_id: UUID, site: str) -> str:
    return linked(address("job_change", job_id, site=site), display.short_id(job_id))


def _opening(shown: int, of: int) -> str:
    if shown == of:
        return _("open them in the list")
    return _("open these %(count)d in the list, and come back for the next") % {"count": shown}
