"""The rules of "needs attention". Each concern has a sentence, and a job to ask ``why()`` about."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import NamedTuple
from uuid import UUID

from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_backwave.client.declarations import declared_rules
from django_backwave.core.bridge import MESSAGES
from django_backwave.core.states import JobState
from django_backwave.core.tally import Span
from django_backwave.durations import duration, seconds_between
from django_backwave.models import Job
from django_backwave.reasons import reason
from django_backwave.store.reads import tally, why
from django_backwave.store.reads.failures import failed_with, is_class_name
from django_backwave.store.reads.figures import MOST_READ, Figures
from django_backwave.store.reads.lane_waits import Cause, Wait
from django_backwave.store.reads.queues import Number
from django_backwave.store.reads.schedules import Condition, Survey

#: The worst first.
WORDS = {
    "given-up": gettext_lazy("given up"),
    "failing": gettext_lazy("failing"),
    "late": gettext_lazy("late"),
    "behind": gettext_lazy("behind"),
    "unserved": gettext_lazy("unserved"),
    "silent": gettext_lazy("silent"),
    "paused": gettext_lazy("paused"),
}

#: A job is failing from this many equal errors in an hour, if they are this share of its tries.
FAILURES, SHARE = 10, 0.1

#: Seconds after which a due job is late, and a pause may have been forgotten.
LATE, LONG_PAUSE = 60.0, 3600.0


class Concern(NamedTuple):
    """One line. ``model`` and ``query`` name a list of the admin; ``example`` may read the database."""

    word: str
    text: str
    model: str
    query: Mapping[str, str] = {}
    example: Callable[[], UUID | None] = lambda: None


def concerns(figures: Figures) -> Iterator[Concern]:
    """Yield all that needs attention."""
    rules = (_given_up, _failing, _late, _limited, _unsent, _unserved, _silent, _paused, _schedules)
    return chain.from_iterable(rule(figures) for rule in rules)


def group_query(name: str, error: str | None) -> dict[str, str]:
    """Return the filters that select the given-up jobs of a group."""
    if error is None:
        return {"state": JobState.QUARANTINED.label, "job": name}
    return {"state": JobState.DEAD_LETTERED.label, "job": name} | (
        {"error": error} if is_class_name(error) else {}
    )


def _given_up(figures: Figures) -> Iterator[Concern]:
    for (name, error), ids in sorted(figures.given_up.items(), key=lambda item: -len(item[1])):
        text = ngettext(
            "%(number)s job of %(name)s was given up in the last 24 hours: %(error)s.",
            "%(number)s jobs of %(name)s were given up in the last 24 hours: %(error)s.",
            len(ids),
        )
        number = Number(value=len(ids), more=figures.more_given_up)
        text %= {"number": number, "name": name, "error": error_label(error)}
        yield Concern("given-up", text, "job", group_query(name, error), partial(max, ids))


def error_label(error: str | None) -> str:
    """Return a group's error for people."""
    return _("quarantined") if error is None else error or _("unknown error")


def _failing(figures: Figures) -> Iterator[Concern]:
    for (name, error), (count, tries) in sorted(figures.failures.items(), key=lambda item: -item[1][0]):
        if count >= FAILURES and count / tries >= SHARE:
            text = _("%(count)s of %(tries)s tries of %(name)s failed in the last hour: %(error)s.")
            text %= {"count": f"{count:,}", "tries": f"{tries:,}", "name": name, "error": error}
            yield Concern("failing", text, "job", {"job": name}, partial(_failed_job, figures, name, error))


def _failed_job(figures: Figures, name: str, error: str) -> UUID | None:
    if (name, error) in figures.given_up:
        return figures.given_up[name, error][0]
    queues = tally.queues_of((name, error), figures.last(60, Span.MINUTE), using=figures.using)
    if not queues or not is_class_name(error):
        return None
    last = figures.first_jobs(queues[0], most=100, backwards=True)  # retries are due later than the rest
    retries = [job.id for job in last if job.name == name and job.failures][-100:]
    jobs = Job.objects.using(figures.using).filter(failed_with(error), pk__in=retries)
    return next(iter(jobs.values_list("pk", flat=True)), None)


def _waiting_job(figures: Figures, queue: str | None, name: str | None = None) -> UUID | None:
    """Find a job of a queue or a name. Without a name it is the oldest whose name is not paused."""
    queue = queue or next((where for where, each in sorted(figures.waiting_names) if each == name), "")
    most = MOST_READ if name or figures.paused.names else 1
    limited = figures.limited.filter(queue=queue).values_list("id", "name", named=True)[:most]
    jobs = chain(figures.first_jobs(queue, most=most), limited)
    return next(
        (job.id for job in jobs if (job.name == name if name else job.name not in figures.paused.names)), None
    )


def _late(figures: Figures) -> Iterator[Concern]:
    unserved = set(figures.unserved)  # their line has the cause
    for queue, age in sorted(figures.ages.items(), key=lambda item: -item[1]):
        if age > LATE and (queue, None) not in unserved:
            text = _("The oldest due job of the queue %(queue)s has waited for %(time)s.")
            text %= {"queue": queue, "time": duration(age)}
            in_lane = [each for each in figures.lane_waits if (each.queue, each.age) == (queue, age)]
            example = partial(_job_of, in_lane[0]) if in_lane else partial(_waiting_job, figures, queue)
            query = {"state": "waiting" if in_lane else "ready", "queue": queue}
            yield Concern("late", text, "job", query, example)


def _limited(figures: Figures) -> Iterator[Concern]:
    for wait in figures.lane_waits:
        if wait.cause is Cause.FULL and wait.age > LATE:
            yield Concern("behind", wait.behind().text, "limit", {}, partial(_job_of, wait))
        elif wait.cause is Cause.STOPPED and wait.age > LONG_PAUSE:
            text = reason("limit-stopped", limit=wait.gate).text
            yield Concern("paused", text, "limit", {}, partial(_job_of, wait))


def _job_of(wait: Wait) -> UUID:
    return wait.job_id


def _unsent(figures: Figures) -> Iterator[Concern]:
    """A message that RabbitMQ does not take is put off, so its queue is not late."""
    if (unsent := figures.unsent) and unsent.age > LATE >= figures.ages.get(MESSAGES, 0):
        text = _("A message to RabbitMQ has been unsent for %(time)s.") % {"time": duration(unsent.age)}
        yield Concern("late", text, "job", {"state": "ready", "queue": MESSAGES}, lambda: unsent.job_id)


def unserved_text(queue: str, name: str | None) -> str:
    """Return the sentence for an item of ``Figures.unserved``."""
    return reason("name-unknown/here" if name else "queue-unserved", queue=queue, name=name).text


def _unserved(figures: Figures) -> Iterator[Concern]:
    if figures.is_main and not figures.workers and not figures.unserved:
        yield Concern("unserved", reason("no-worker").text, "worker")
    for queue, name in figures.unserved:
        yield Concern(
            "unserved", unserved_text(queue, name), "worker", {}, partial(_waiting_job, figures, queue, name)
        )


def _silent(figures: Figures) -> Iterator[Concern]:
    for worker in figures.silent:
        count, seconds = figures.held[worker.name], seconds_between(worker.seen_at, figures.at)
        text = ngettext(
            "The worker %(worker)s was last seen %(time)s ago, and holds %(count)d lease.",
            "The worker %(worker)s was last seen %(time)s ago, and holds %(count)d leases.",
            count,
        ) % {"worker": worker.name, "time": duration(seconds), "count": count}
        held = figures.leases.filter(worker=worker.name).values_list("pk", flat=True)
        yield Concern("silent", text, "lease", {"worker": worker.name}, held.first)


def _paused(figures: Figures) -> Iterator[Concern]:
    for pause in why.all_paused(using=figures.using) if any(figures.paused) else ():
        if pause.values["seconds"] > LONG_PAUSE:
            example = partial(_waiting_job, figures, pause.values.get("queue"), pause.values.get("name"))
            yield Concern("paused", pause.text, "pause", {}, example)
    for queue in figures.buried:
        text = _("The queue %(queue)s has at least %(count)s due jobs of paused names.")
        first = (job.id for job in figures.first_jobs(queue, most=1))
        yield Concern(
            "paused",
            text % {"queue": queue, "count": f"{MOST_READ:,}"},
            "pause",
            {},
            partial(min, first, default=None),
        )


def _schedules(figures: Figures) -> Iterator[Concern]:
    if figures.is_main:
        for status in Survey(declared_rules(), using=figures.using, now=figures.at).most_urgent():
            if status.condition in (Condition.LATE, Condition.FAILING):
                yield Concern(
                    status.condition.value, status.lateness().text, "schedule", {"q": status.row.name}
                )
