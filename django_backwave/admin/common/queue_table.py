"""The table of queues with their job counts, for the overview and the Queues page.

Build it inside ``Metrics.read()``, which applies the query timeout and handles database errors.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from django.utils.html import format_html, format_html_join
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.admin.common import display
from django_backwave.admin.common.links import link_or_text
from django_backwave.admin.common.table import COUNT_COLUMN, TEXT_COLUMN, Table
from django_backwave.base.durations import format_duration
from django_backwave.core.limiting.limits import limit_of, tenant_of
from django_backwave.core.states import JobState
from django_backwave.core.tally import OTHER, Span, percentile, start_of_minute
from django_backwave.models.job import STATE_LABELS
from django_backwave.monitoring.needs_attention import BADGE_LABELS, badge_colour, queue_badges
from django_backwave.monitoring.reads.backlog import Backlog
from django_backwave.monitoring.reads.metrics import Metrics, ReadBounds
from django_backwave.monitoring.reads.waits.lane_waits import WaitCause
from django_backwave.store.reads import tally
from django_backwave.store.reads.queues import BoundedCount

#: The maximum number of stopped limits and tenants that a queue's row names.
MAX_STOPPED_LANES_SHOWN = 5


class QueueTableBuilder:
    """Builds the table of queues with their job counts.

    ``jobs_url`` returns the URL of a filtered job list, or "" if the user may not view jobs.
    ``charts_link`` renders a link to a queue's charts. ``shows_tenants`` says whether the user may see the
    tenants of limits, which are made from arguments.
    """

    def __init__(
        self,
        metrics: Metrics,
        jobs_url: Callable[[Mapping[str, str]], str],
        *,
        charts_link: Callable[[str], str] | None = None,
        shows_tenants: bool = False,
    ) -> None:
        self._metrics, self._jobs_url = metrics, jobs_url
        self._charts_link, self._shows_tenants = charts_link, shows_tenants
        self._last_hour = metrics.recent_range(60, Span.MINUTE)
        self._run_stats_by_queue = tally.stats_by_queue(self._last_hour, using=metrics.using)
        self._badges_by_queue = queue_badges(metrics)

    def queues(self, others: Iterable[str] = ()) -> list[str]:
        """Return the names of the queues with jobs or recent activity, plus the names in ``others``.

        Queues with a warning badge, such as "paused", come first.
        """
        latest_first = self._metrics.queues({*self._run_stats_by_queue.keys() - {OTHER}, *others})
        return sorted(latest_first, key=lambda queue: queue not in self._badges_by_queue)

    def build(self, backlogs: Mapping[str, Backlog]) -> Table:
        """Return the table with a row for each of these queues."""
        ready = dict.fromkeys((_("Due"), _("Due later")), capfirst(str(STATE_LABELS[JobState.READY])))
        waiting = dict.fromkeys(
            (_("Under limits"), _("After others"), _("Held")), capfirst(str(STATE_LABELS[JobState.WAITING]))
        )
        numbers = (*ready, *waiting, _("Running"), _("Dead-lettered"), _("Quarantined"), _("Done, last hour"))
        return Table(
            _("Queues"),
            {_("Queue"): TEXT_COLUMN} | dict.fromkeys(numbers, COUNT_COLUMN),
            [self._queue_row(queue, backlog) for queue, backlog in backlogs.items()],
            _("No job waits, and none ran in the last hour."),
            note=_(
                "“Due later” are the scheduled and retrying jobs. "
                "“Held” is the part of “After others” that waits for a failed job. "
                "Run times cover all attempts that ran, including failed ones."
            ),
            groups=ready | waiting,
        )

    def _queue_row(self, queue: str, backlog: Backlog) -> list[Any]:
        metrics, run_stats, link = (
            self._metrics,
            self._run_stats_by_queue[queue],
            partial(self._job_count_link, queue),
        )
        due_for = [metrics.ready_queues[queue][0]] if backlog.due.value else []
        limited_for = [each.age for each in metrics.lane_waits_with_paused if each.queue == queue]
        more_running = metrics.running.total() >= ReadBounds().waiting
        since = start_of_minute(self._last_hour.start).isoformat(timespec="minutes")
        title = link_or_text(self._jobs_url({"queue": queue}), queue)
        if self._charts_link:
            title = format_html("{} {}", title, self._charts_link(queue))
        return [
            _add_captions_below(
                name_with_badges(title, self._badges_by_queue.get(queue, ())),
                self._stopped_lane_captions(queue),
            ),
            _add_captions_below(link(backlog.due, waits="due"), _oldest_age_captions(due_for)),
            link(backlog.later, waits="later"),
            _add_captions_below(link(backlog.limited, waits="limited"), _oldest_age_captions(limited_for)),
            link(backlog.after, waits="after"),
            link(backlog.held, waits="held"),
            link(BoundedCount(value=metrics.running[queue], more=more_running), state=JobState.RUNNING.label),
            *(
                link(metrics.dead_count(queue, state), state=state.label)
                for state in (JobState.DEAD_LETTERED, JobState.QUARANTINED)
            ),
            _add_captions_below(
                link(BoundedCount(value=run_stats.done), state=JobState.SUCCEEDED.label, since=since),
                _run_time_captions(run_stats),
            ),
        ]

    def _stopped_lane_captions(self, queue: str) -> list[str]:
        """Name the stopped limits and tenants that have waiting jobs, each with a link to these jobs."""
        stopped = {
            self._shown_names(gate, lane)
            for wait in self._metrics.lane_waits_with_paused
            if wait.queue == queue and wait.cause is WaitCause.STOPPED
            for lane, gate in wait.gate_by_lane.items()
        }
        captions: list[str] = []
        for gate, lane, hides_tenant in sorted(stopped)[:MAX_STOPPED_LANES_SHOWN]:
            link = link_or_text(self._jobs_url({"waits": "limited", "queue": queue, "lane": lane}), gate)
            state = _("stopped for some tenants") if hides_tenant else _("stopped")
            text = _("jobs wait for {limit} ({state})")
            if gate != lane:
                text = _("jobs wait for {limit} ({state}) in the lane {lane}")
            captions.append(format_html(text, limit=link, state=state, lane=lane))
        if (rest := len(stopped) - MAX_STOPPED_LANES_SHOWN) > 0:  # the lanes may be only a sample
            text = ngettext("and at least %(count)d more", "and at least %(count)d more", rest)
            captions.append(text % {"count": rest})
        return captions

    def _shown_names(self, gate: str, lane: str) -> tuple[str, str, bool]:
        """Return the names of a stopped gate and its lane for this user, and whether a tenant is left out."""
        has_tenant = bool(tenant_of(gate))
        if has_tenant and self._shows_tenants:
            return gate, lane, False
        return limit_of(gate), limit_of(lane), has_tenant

    def _job_count_link(self, queue: str, number: BoundedCount, **filters: str) -> str:
        link = link_or_text(self._jobs_url({**filters, "queue": queue}), number)
        return format_html('<span class="bw-zero">{}</span>', link) if number == BoundedCount() else link


def name_with_badges(queue: str, badge_names: Iterable[str]) -> str:
    """Render a queue's name, with its warning badges (such as "paused") below it."""
    badges = format_html_join(
        " ", "{}", ((display.badge(BADGE_LABELS[name], badge_colour(name)),) for name in badge_names)
    )
    return _add_captions_below(queue, [badges])


def _add_captions_below(first: str, notes: Iterable[str]) -> str:
    for note in filter(None, notes):
        first = display.render_two_lines(first, note)
    return first


def _oldest_age_captions(ages: list[float]) -> list[str]:
    return [_("oldest %(time)s") % {"time": format_duration(max(0, *ages))}] if ages else []


def _run_time_captions(run_stats: tally.RunStats) -> list[str]:
    if not run_stats.buckets.total():
        return []
    return [
        _("%(time)s on average")
        % {"time": display.format_average(run_stats.seconds / run_stats.buckets.total())},
        _("95 %% under %(time)s") % {"time": format_duration(percentile(run_stats.buckets, 0.95))},
    ]
