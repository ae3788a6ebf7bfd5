"""The table of queues, for the overview and the page *Queues*. Use it inside ``Figures.read``."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _

from django_backwave.admin.common import display
from django_backwave.admin.common.links import linked
from django_backwave.admin.common.table import COUNT, TEXT, Table
from django_backwave.base.durations import duration
from django_backwave.core.states import JobState
from django_backwave.core.tally import OTHER, Span, percentile, start_of
from django_backwave.monitoring.needs_attention import WORDS, queue_words, tone
from django_backwave.monitoring.reads.backlog import Backlog
from django_backwave.monitoring.reads.metrics import Bounds, Figures
from django_backwave.store.reads import tally
from django_backwave.store.reads.queues import Number


class QueueTable:
    """Builds the table of queues with their job counts.

    ``jobs_url`` returns the URL of a filtered job list, or "" if the user may not view jobs.
    """

    def __init__(self, figures: Figures, jobs_url: Callable[[Mapping[str, str]], str]) -> None:
        self._figures, self._jobs_url = figures, jobs_url
        self._hour = figures.last(60, Span.MINUTE)
        self._work = tally.by_queue(self._hour, using=figures.using)
        self._words = queue_words(figures)

    def queues(self, others: Iterable[str] = ()) -> list[str]:
        """Return the queues with jobs or recent activity, plus ``others``. Queues with a badge come first."""
        latest_first = self._figures.queues({*self._work.keys() - {OTHER}, *others})
        return sorted(latest_first, key=lambda queue: queue not in self._words)

    def of(self, backlogs: Mapping[str, Backlog]) -> Table:
        """Return the table with a row for each of these queues."""
        numbers = (
            _("Due"),
            _("Due later"),
            _("Under limits"),
            _("After others"),
            _("Held"),
            _("Running"),
            _("Dead-lettered"),
            _("Quarantined"),
            _("Done, last hour"),
        )
        return Table(
            _("Queues"),
            {_("Queue"): TEXT} | dict.fromkeys(numbers, COUNT),
            [self._row(queue, backlog) for queue, backlog in backlogs.items()],
            _("No job waits, and none ran in the last hour."),
        )

    def _row(self, queue: str, backlog: Backlog) -> list[Any]:
        figures, work, link = self._figures, self._work[queue], partial(self._link, queue)
        due_for = [figures.heads[queue][0]] if backlog.due.value else []
        limited_for = [each.age for each in figures.lane_waits if each.queue == queue]
        more_running = figures.running.total() >= Bounds().waiting
        since = start_of(self._hour.start).isoformat(timespec="minutes")
        return [
            with_badges(linked(self._jobs_url({"queue": queue}), queue), self._words.get(queue, ())),
            _with_notes(link(backlog.due, waits="due"), _oldest(due_for)),
            link(backlog.later, waits="later"),
            _with_notes(link(backlog.limited, waits="limited"), _oldest(limited_for)),
            link(backlog.after, waits="after"),
            link(backlog.held, waits="held"),
            link(Number(value=figures.running[queue], more=more_running), state=JobState.RUNNING.label),
            *(
                link(figures.dead_in(queue, state), state=state.label)
                for state in (JobState.DEAD_LETTERED, JobState.QUARANTINED)
            ),
            _with_notes(
                link(Number(value=work.done), state=JobState.SUCCEEDED.label, since=since), _run_time(work)
            ),
        ]

    def _link(self, queue: str, number: Number, **filters: str) -> str:
        link = linked(self._jobs_url({**filters, "queue": queue}), number)
        return format_html('<span class="bw-zero">{}</span>', link) if number == Number() else link


def with_badges(queue: str, words: Iterable[str]) -> str:
    """Return a queue's name, and its badges below."""
    badges = format_html_join(" ", "{}", ((display.badge(WORDS[word], tone(word)),) for word in words))
    return _with_notes(queue, [badges])


def _with_notes(first: str, notes: Iterable[str]) -> str:
    for note in filter(None, notes):
        first = display.two_lines(first, note)
    return first


def _oldest(ages: list[float]) -> list[str]:
    return [_("oldest %(time)s") % {"time": duration(max(0, *ages))}] if ages else []


def _run_time(work: tally.Work) -> list[str]:
    if not work.buckets.total():
        return []
    return [
        _("%(time)s on average") % {"time": duration(work.seconds / work.buckets.total())},
        _("95 %% under %(time)s") % {"time": duration(percentile(work.buckets, 0.95))},
    ]
