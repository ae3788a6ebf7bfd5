"""The overview's five summary tiles."""

from collections.abc import Iterator, Mapping
from operator import itemgetter
from typing import NamedTuple

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_backwave.base.durations import format_duration
from django_backwave.monitoring.reads.backlog import Backlog
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.monitoring.reads.waits.lane_waits import WaitCause
from django_backwave.store.reads import tally
from django_backwave.store.reads.queues import BoundedCount


class SummaryTile(NamedTuple):
    """A summary tile: one large number, with a title and a caption."""

    name: str
    value: str
    below: str
    bad: bool = False


def summary_tiles(
    metrics: Metrics,
    last_hour: list[tally.Totals],
    backlogs: Mapping[str, Backlog],
    violated_rules: set[str],
) -> list[SummaryTile]:
    """Return the five large numbers at the top of the overview.

    ``violated_rules`` has the ids of violated monitoring rules. Each turns the related tile red.
    """
    done, failed, *_times = tally.Totals.sum(last_hour)
    share = failed / max(1, done + failed)
    (busy, slots), workers = metrics.slots, len(metrics.workers)
    rest = BoundedCount(more=not metrics.ready_queues.keys() <= backlogs.keys())
    return [
        SummaryTile(
            _("Jobs per minute"),
            format_rate(sum(minute.done for minute in last_hour[-5:]) / (4 + metrics.at.second / 60)),
            _("over the last 5 minutes"),
        ),
        SummaryTile(
            _("Failed attempts, last hour"),
            f"{failed:,}",
            _("%(share)s of all attempts") % {"share": format_percent(share)},
            "failing" in violated_rules,
        ),
        _oldest_due_job_tile(metrics, violated_rules),
        SummaryTile(
            _("Slots in use"),
            _("%(busy)d of %(slots)d") % {"busy": busy, "slots": slots},
            ngettext("%(count)d live worker", "%(count)d live workers", workers) % {"count": workers},
            not workers,
        ),
        SummaryTile(
            _("Due in the next hour"),
            str(sum((each.soon for each in backlogs.values()), rest)),
            _describe_due_now(metrics, backlogs),
        ),
    ]


def _oldest_due_job_tile(metrics: Metrics, violated_rules: set[str]) -> SummaryTile:
    """Show the longest wait of a due job, with its queue, and say if a pause or a limit holds the job back.

    While jobs lack a worker, the tile is red and shows the oldest of those, because it needs attention.
    """
    waits = [(age, queue) for queue, age in metrics.due_ages.items()]
    lacks_worker = bool(waits and violated_rules & {"late", "no-worker", "unserved", "unserved-lane"})
    # Of equal ages, the first one wins.
    oldest = max([*waits, *_waits_behind_limits_and_pauses(metrics)], key=itemgetter(0), default=(None, ""))
    age, caption = max(waits) if lacks_worker else oldest
    if age != oldest[0]:
        caption = _("%(queue)s; older jobs are paused or under a limit") % {"queue": caption}
    return SummaryTile(_("Oldest due job"), format_duration(age), caption, lacks_worker)


def _waits_behind_limits_and_pauses(metrics: Metrics) -> Iterator[tuple[float, str]]:
    """Yield ages with their captions. The paused jobs come last, and their ages may repeat earlier ones."""
    for wait in metrics.lane_waits:
        is_stopped = wait.cause is WaitCause.STOPPED
        text = _("%(queue)s, limit stopped") if is_stopped else _("%(queue)s, under a limit")
        yield wait.age, text % {"queue": wait.queue}
    in_lanes = ((wait.queue, wait.age) for wait in metrics.lane_waits_with_paused)
    for queue, age in (*metrics.due_ages_with_paused.items(), *in_lanes):
        yield age, _("%(queue)s, paused") % {"queue": queue}


def _describe_due_now(metrics: Metrics, backlogs: Mapping[str, Backlog]) -> str:
    """Count the jobs that "Oldest due job" looks at. Those that wait under a limit are due too."""
    has_unlisted = not {*metrics.ready_queues, *metrics.queues_with_lanes} <= backlogs.keys()
    # A job that workers keep handing back is late, although each of them sets its due time anew.
    rest = BoundedCount(more=has_unlisted or bool(metrics.released_routable_jobs))
    limited = sum((each.limited for each in backlogs.values()), BoundedCount())
    due = sum((each.due for each in backlogs.values()), rest + limited)
    if limited.value:
        return _("due now: %(count)s, of which %(limited)s under limits") % {"count": due, "limited": limited}
    return _("due now: %(count)s") % {"count": due}


def format_rate(value: float) -> str:
    """Format a number, with decimals only if it is below 10."""
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def format_percent(share: float) -> str:
    """Format a fraction as a percentage. A value above zero is never shown as 0 %."""
    return "< 0.1 %" if 0 < share < 0.001 else f"{format_rate(round(share * 100, 1))} %"
