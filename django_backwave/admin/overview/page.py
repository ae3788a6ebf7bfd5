"""Builds the overview page.

The most urgent sections are read first, so that a query timeout leaves out only the less urgent ones.
"""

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
from django_backwave.admin.common.queue_table import QueueTableBuilder
from django_backwave.admin.common.routing import original_routing
from django_backwave.admin.overview import error_table, history, tables, tiles
from django_backwave.admin.overview.permissions import OverviewViewer
from django_backwave.admin.overview.query_options import ExpandableSection, charts_link, url_with_parameter
from django_backwave.admin.overview.selection import read_selection
from django_backwave.core.tally import Span
from django_backwave.monitoring.findings import Concern
from django_backwave.monitoring.needs_attention import BADGE_LABELS, badge_colour, overview_concerns
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.store.database.aliases import aliases_with_jobs
from django_backwave.store.reads import tally

#: The number of "needs attention" lines shown until the user expands the list.
PROBLEMS_SHOWN_COLLAPSED = 5


class ProblemListItem(NamedTuple):
    """One line of the "needs attention" list, ready for the template."""

    word: str
    badge: str
    text: str
    links: str


def render_overview(request: HttpRequest, *, nonce: Any = None) -> str:
    """Return the overview's HTML, or an empty string if the user may not see the overview."""
    viewer = OverviewViewer.for_request(request)
    if viewer is None:
        return ""
    site = viewer.jobs.admin_site
    readers = databases.metrics_readers(
        aliases_with_jobs() if databases.main_site_of(site) is site else [conf.jobs_database()]
    )
    site_metrics, sites = readers[0], databases.site_names_by_alias(site) | {conf.jobs_database(): site.name}
    # Ignore which database this site has selected. The site of an outbox's database would otherwise treat
    # that database as the jobs' database, and report different problems than the main overview does.
    with original_routing():
        context = _problem_list_context(readers, viewer, sites)
    site_metrics.failed |= site_metrics.lacks_tables
    if not site_metrics.failed:
        site_metrics.read(partial(_add_metrics_context, context, site_metrics, viewer))
    gaps = [display.missing_metrics_message(metrics) for metrics in readers if metrics.failed]
    if gaps and not context["lines"]:
        context |= {"verdict": _("Nothing found in what was checked"), "tone": "warn"}
    context |= {
        "databases": databases.render_database_bar(site),
        "gaps": gaps,
        "csp_nonce": nonce,
        "unattended": request.GET.get("screen") == "on",
        "unattended_url": url_with_parameter(request, "screen", "on"),
    }
    return render_to_string("admin/django_backwave/overview.html", context)


def _problem_list_context(
    readers: list[Metrics], viewer: OverviewViewer, sites: dict[str, str]
) -> dict[str, Any]:
    concerns: list[tuple[Concern, Metrics]] = []
    for metrics in readers:
        metrics.read(partial(concerns.extend, ((each, metrics) for each in overview_concerns(metrics))))
    section = ExpandableSection(viewer.request, "attention", PROBLEMS_SHOWN_COLLAPSED)
    unnamed = (
        None if len(readers) > 1 and databases.has_several_databases(viewer.jobs.admin_site) else readers[0]
    )
    lines = [
        _build_problem_list_item(
            concern, metrics, viewer, sites.get(metrics.using), show_database=metrics is not unnamed
        )
        for concern, metrics in _select_problems_to_show(concerns, section.row_limit)
    ]
    text = ngettext("%(count)d thing needs attention", "%(count)d things need attention", len(concerns))
    return {
        "verdict": text % {"count": len(concerns)} if concerns else _("All is well"),
        "tone": badge_colour(lines[0].word) if lines else "good",
        "lines": lines,
        "rules": {concern.rule for concern, metrics in concerns if metrics is readers[0]},
        "more": section.render_footer(len(concerns)),
    }


def _select_problems_to_show(
    concerns: Iterable[tuple[Concern, Metrics]], limit: int
) -> list[tuple[Concern, Metrics]]:
    """Choose up to ``limit`` problems to show, taking one of each kind in turn.

    Taking turns keeps many problems of one kind, such as dead letters, from hiding a stuck queue.
    """
    seen: Counter[str] = Counter()
    ranked = {}
    for concern, metrics in concerns:
        seen[concern.word] += 1
        ranked[seen[concern.word], list(BADGE_LABELS).index(concern.word)] = concern, metrics
    return [ranked[rank] for rank in sorted(sorted(ranked)[:limit], key=lambda rank: rank[1])]


def _build_problem_list_item(
    concern: Concern, metrics: Metrics, viewer: OverviewViewer, site: str | None, *, show_database: bool
) -> ProblemListItem:
    if not viewer.may_view("payload"):
        concern = concern.without_tenant()
    job_id = None if metrics.failed else metrics.read(concern.example)
    line = partial(
        ProblemListItem, concern.word, display.badge(BADGE_LABELS[concern.word], badge_colour(concern.word))
    )
    text = display.localize_timestamps(concern.text)
    if show_database:
        text = _("Database %(database)s: %(text)s") % {"database": metrics.using, "text": text}
    if not concern.model:  # no admin page has more details, so show the remedy
        text = f"{text} {concern.remedy}"
    if site is None:  # this database has no admin site, so suggest a command
        command = f"backwave_why {job_id}" if job_id else "backwave_status"
        argument = system.shell_quote(metrics.using)
        return line(text, format_html("<code>manage.py {} --database {}</code>", command, argument))
    if not concern.model:
        return line(text, "")
    if concern.remedy and not job_id:  # there is no "Why?" that would lead to the remedy
        text = f"{text} {concern.remedy}"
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


def _add_metrics_context(context: dict[str, Any], metrics: Metrics, viewer: OverviewViewer) -> None:
    context["at"] = display.timestamp(metrics.at)
    context["running"] = tables.longest_running_table(metrics, viewer)
    context["workers"] = viewer.may_view("worker") and tables.workers_table(metrics, viewer)
    table = QueueTableBuilder(
        metrics,
        lambda query: viewer.url("job", "changelist", query=query),
        charts_link=partial(charts_link, viewer.request, "queue"),
        shows_tenants=viewer.may_view("payload"),
    )
    queues, section = table.queues(), ExpandableSection(viewer.request, "queues", tables.COLLAPSED_ROWS)
    backlogs = metrics.backlogs(queues[: section.row_limit])
    context["queues"] = table.build(backlogs)._replace(more=section.render_footer(len(queues)))
    selection = read_selection(viewer.request, metrics)
    context["failures"] = error_table.build_error_table(metrics, viewer, selection)
    last_hour = tally.totals_over_time(metrics.recent_range(60, Span.MINUTE), using=metrics.using)
    context["tiles"] = tiles.summary_tiles(metrics, last_hour, backlogs, context["rules"])
    context["work"] = history.charts_context(viewer.request, selection, last_hour, using=metrics.using)
