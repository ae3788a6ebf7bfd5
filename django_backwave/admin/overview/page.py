"""Builds the overview page. The most urgent parts are read first, so a timeout loses only the later ones."""

from collections import Counter
from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

from django.http import HttpRequest
from django.template.loader import render_to_string
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave import conf, system
from django_backwave.admin.common import databases, display
from django_backwave.admin.common.queue_table import QueueTable
from django_backwave.admin.common.routing import outside
from django_backwave.admin.overview import error_table, tables, throughput
from django_backwave.admin.overview.permissions import Viewer
from django_backwave.admin.overview.query_options import Part, address_with
from django_backwave.core.tally import Span
from django_backwave.monitoring.findings import Concern
from django_backwave.monitoring.needs_attention import WORDS, concerns, tone
from django_backwave.monitoring.reads.metrics import Figures
from django_backwave.store.database.aliases import watched
from django_backwave.store.reads import tally

#: The number of "needs attention" lines shown until the user expands the list.
MOST_LINES = 5


class Line(NamedTuple):
    """One line of the "needs attention" list, ready for the template."""

    word: str
    badge: str
    text: str
    links: str


def render(request: HttpRequest, *, nonce: Any = None) -> str:
    """Return the overview's HTML, or nothing if the user may not see it."""
    viewer = Viewer.of(request)
    if viewer is None:
        return ""
    site = viewer.jobs.admin_site
    readers = databases.figures_of(watched() if databases.main_of(site) is site else [conf.jobs_database()])
    own, sites = readers[0], databases.sites(site) | {conf.jobs_database(): site.name}
    with outside():  # so that an outbox's site reports the same concerns as the main overview
        context = _attention(readers, viewer, sites)
    own.failed |= own.absent
    if not own.failed:
        own.read(partial(_add_numbers, context, own, viewer))
    gaps = [display.gap(figures) for figures in readers if figures.failed]
    if gaps and not context["lines"]:
        context |= {"verdict": _("Nothing found in what was checked"), "tone": "warn"}
    context |= {
        "databases": databases.bar(site),
        "gaps": gaps,
        "nonce": nonce,
        "unattended": request.GET.get("screen") == "on",
        "unattended_url": address_with(request, "screen", "on"),
    }
    return render_to_string("admin/django_backwave/overview.html", context)


def _attention(readers: list[Figures], viewer: Viewer, sites: dict[str, str]) -> dict[str, Any]:
    found: list[tuple[Concern, Figures]] = []
    for figures in readers:
        figures.read(partial(found.extend, ((each, figures) for each in concerns(figures))))
    part = Part(viewer.request, "attention", MOST_LINES)
    unnamed = None if len(readers) > 1 and databases.are_several(viewer.jobs.admin_site) else readers[0]
    lines = [
        _line(concern, figures, viewer, sites.get(figures.using), is_named=figures is not unnamed)
        for concern, figures in _worst(found, part.most)
    ]
    text = ngettext("%(count)d thing needs attention", "%(count)d things need attention", len(found))
    return {
        "verdict": text % {"count": len(found)} if found else _("All is well"),
        "tone": tone(lines[0].word) if lines else "good",
        "lines": lines,
        "rules": {concern.rule for concern, figures in found if figures is readers[0]},
        "more": part.rest(len(found)),
    }


def _worst(found: Iterable[tuple[Concern, Figures]], most: int) -> list[tuple[Concern, Figures]]:
    """Pick ``most`` concerns round-robin by kind, so that many dead letters can't hide a stuck queue."""
    seen: Counter[str] = Counter()
    ranked = {}
    for concern, figures in found:
        seen[concern.word] += 1
        ranked[seen[concern.word], list(WORDS).index(concern.word)] = concern, figures
    return [ranked[rank] for rank in sorted(sorted(ranked)[:most], key=lambda rank: rank[1])]


def _line(concern: Concern, figures: Figures, viewer: Viewer, site: str | None, *, is_named: bool) -> Line:
    job_id = None if figures.failed else figures.read(concern.example)
    line = partial(Line, concern.word, display.badge(WORDS[concern.word], tone(concern.word)))
    text = display.in_local_time(concern.text)
    if is_named:
        text = _("Database %(database)s: %(text)s") % {"database": figures.using, "text": text}
    if site is None:  # this database has no admin site, so suggest a command
        command = f"backwave_why {job_id}" if job_id else "backwave_status"
        argument = system.quoted(figures.using)
        return line(text, format_html("<code>manage.py {} --database {}</code>", command, argument))
    if not concern.model:  # no admin page has more details, so show the remedy
        return line(f"{text} {concern.remedy}", "")
    lists = {
        "job": _("Jobs"),
        "worker": _("Workers"),
        "lease": _("Leases"),
        "limit": _("Limits"),
        "pause": _("Pauses"),
        "schedule": _("Schedule"),
    }
    links = [
        (job_id and viewer.url("job", "change", job_id, site=site), _("Why?")),
        (viewer.url(concern.model, "changelist", query=concern.query, site=site), lists[concern.model]),
    ]
    return line(text, format_html_join(" ", '<a href="{}">{}</a>', (each for each in links if each[0])))


def _add_numbers(context: dict[str, Any], figures: Figures, viewer: Viewer) -> None:
    context["at"] = display.instant(figures.at)
    context["running"] = tables.running(figures, viewer)
    context["workers"] = viewer.sees("worker") and tables.workers(figures, viewer)
    table = QueueTable(figures, lambda query: viewer.url("job", "changelist", query=query))
    queues, part = table.queues(), Part(viewer.request, "queues", tables.MOST_ROWS)
    backlogs = figures.backlogs(queues[: part.most])
    context["queues"] = table.of(backlogs)._replace(more=part.rest(len(queues)))
    context["failures"] = error_table.table(figures, viewer)
    hour = tally.over_time(figures.last(60, Span.MINUTE), using=figures.using)
    context["tiles"] = throughput.tiles(figures, hour, backlogs, context["rules"])
    context["work"] = throughput.charts_context(figures, hour, viewer.request)
