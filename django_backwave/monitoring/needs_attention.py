"""Turns the rules' concerns into the lines and badges of the admin's overview, listing each cause once."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import partial

from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_backwave import conf
from django_backwave.core.states import JobState
from django_backwave.monitoring import rules
from django_backwave.monitoring.findings import MAX_DESCENDANT_QUERIES, Concern
from django_backwave.monitoring.reads.metrics import MAX_ROWS_READ, Metrics
from django_backwave.monitoring.reads.waits import stuck_children
from django_backwave.monitoring.reads.waits.lane_waits import WaitCause
from django_backwave.store.reads.failures import is_class_name
from django_backwave.store.reads.queues import BoundedCount
from django_backwave.why_messages import quote_if_unprintable

#: The label of each badge, the most severe first.
BADGE_LABELS = {
    "locked": gettext_lazy("locked"),
    "given-up": gettext_lazy("dead letters"),
    "held": gettext_lazy("held"),
    "failing": gettext_lazy("failing"),
    "late": gettext_lazy("late"),
    "behind": gettext_lazy("behind"),
    "blocked": gettext_lazy("blocked"),
    "unserved": gettext_lazy("unserved"),
    "silent": gettext_lazy("silent"),
    "disputed": gettext_lazy("disputed"),
    "paused": gettext_lazy("paused"),
    "stopped": gettext_lazy("limit stopped"),
}

_UNSERVED_RULES = ("unserved", "unserved-lane", "undeclared-limit")
_BEHIND_A_JOB_RULES = ("behind-key", "behind-sequence")

#: Maps a rule to the rules that explain its cause better. A concern is omitted if one of those rules has a
#: concern about the same queue, schedule or running job.
_ROOT_CAUSE_RULES = {
    "late": (*_UNSERVED_RULES, "unsent", "undelivered"),
    "unsent": _UNSERVED_RULES,
    "undelivered": _UNSERVED_RULES,
    "behind-key": (*_UNSERVED_RULES, "late"),
    "behind-sequence": (*_UNSERVED_RULES, "late", "behind-limit"),
    "no-progress": ("late", "behind-limit", *_BEHIND_A_JOB_RULES, "schedule-blocked"),
    "schedule-blocked": (
        *_UNSERVED_RULES,
        "late",
        "behind-limit",
        *_BEHIND_A_JOB_RULES,
        "unserved-name",
        "limit-stopped",
    ),
    "schedule-late": ("schedule-unserved",),
}

#: The rules whose concerns are omitted while no worker is alive, because that alone explains them.
_RULES_NEEDING_A_WORKER = {
    name
    for name, rule in rules.RULES.items()
    if rule.word in ("late", "behind", "blocked", "unserved", "silent")
} - {"no-worker", "no-consumer", "consumer-stuck"}

#: Returns the context manager in which the named rule runs. That context manager may suppress the rule's
#: error, so that the other rules still run.
type RuleErrorHandler = Callable[[str], AbstractContextManager[object]]


def badge_colour(badge: str) -> str:
    """Return the colour of a badge."""
    return "warn" if badge in ("silent", "disputed", "paused", "stopped") else "bad"


def overview_concerns(metrics: Metrics, guard: RuleErrorHandler = nullcontext) -> Iterator[Concern]:
    """Yield every concern that needs attention. If a query raises, first yield the concerns found so far."""
    groups, found = list[Concern](), list[Concern]()
    with guard("given-up"):
        groups.extend(_dead_letter_concerns(metrics))
    subjects = {each.subject for each in groups}
    try:
        found.extend(concerns_except_dead_letters(metrics, guard))
    finally:
        yield from groups
        yield from root_causes_only(each for each in found if each.subject not in subjects)


def concerns_except_dead_letters(
    metrics: Metrics, guard: RuleErrorHandler = nullcontext
) -> Iterator[Concern]:
    """Yield the concerns that need attention, except dead letters, without reducing them to root causes."""
    for name in rules.MONITORED_RULES:
        if name != "given-up":
            with guard(name):
                yield from rules.find_reportable_concerns(metrics, [name])


def root_causes_only(concerns: Iterable[Concern]) -> list[Concern]:
    """Omit the concerns that are only consequences of another concern."""
    found = [each for each in concerns if not each.is_echo]
    if any(each.rule == "no-worker" for each in found):
        found = [each for each in found if each.rule not in _RULES_NEEDING_A_WORKER]
    about = {(each.rule, topic) for each in found for topic in _match_keys_as_root_cause(each)}
    unknown = {(each.queue, each.subject) for each in found if each.rule == "unserved-name"}
    return [
        each
        for each in _merge_queues_with_same_blocker(found)
        if not (each.rule == "unroutable" and (each.queue, each.subject) in unknown)
        and not any(
            (rule, topic) in about
            for rule in _ROOT_CAUSE_RULES.get(each.rule, ())
            for topic in _root_cause_match_keys(each)
        )
    ]


def _merge_queues_with_same_blocker(concerns: list[Concern]) -> Iterator[Concern]:
    """Merge the concerns of late queues whose workers' slots are all taken by the same jobs.

    A queue that has its own ``THRESHOLDS`` keeps a separate concern, because somebody may be alerted by it.
    """
    shared = defaultdict[object, list[Concern]](list)
    for each in concerns:
        if each.rule == "late" and each.blocker and not conf.queue_thresholds(each.queue):
            shared[each.blocker].append(each)
    merged = {id(each) for _first, *others in shared.values() for each in others}
    for each in (each for each in concerns if id(each) not in merged):
        same_blocker = shared[each.blocker]
        if same_blocker and each is same_blocker[0] and (others := same_blocker[1:]):
            more = _("These queues wait for the same slots: %(queues)s.")
            names = ", ".join(quote_if_unprintable(str(other.queue)) for other in others)
            yield each._replace(text=f"{each.text} {more % {'queues': names}}")
        else:
            yield each


def _root_cause_match_keys(concern: Concern) -> Iterator[object]:
    return filter(None, (concern.queue or concern.subject, concern.blocker))


def _match_keys_as_root_cause(concern: Concern) -> Iterable[object]:
    """Return the queues, schedules or blocking jobs for which this concern can be the root cause.

    A wait behind one job of a key or sequence explains only concerns about that job, and not about its queue.
    """
    return [concern.blocker] if concern.rule in _BEHIND_A_JOB_RULES else _root_cause_match_keys(concern)


def queue_badges(metrics: Metrics) -> dict[str, list[str]]:
    """Return each queue's badges, the most severe first.

    The badges for a pause, a stopped limit and a missing worker appear immediately, the last one unless
    ``max_without_worker`` expects that no worker is alive.
    """
    words = defaultdict[str, set[str]](set, {queue: {"paused"} for queue in metrics.paused.queues})
    immediate_rules = () if metrics.is_between_workers else _UNSERVED_RULES
    unserved = (each for each in rules.find_concerns(metrics, immediate_rules) if not each.excused)
    for each in root_causes_only(
        each for each in (*unserved, *concerns_except_dead_letters(metrics)) if each.queue is not None
    ):
        words[str(each.queue)].add("stopped" if each.rule == "limit-stopped" else each.word)
    for wait in metrics.lane_waits:
        if wait.cause is WaitCause.STOPPED:
            words[wait.queue].add("stopped")
    for queue in (queue for counts in metrics.dead.values() for queue in counts.by_queue):
        words[queue].add("given-up")
    return {queue: [word for word in BADGE_LABELS if word in badges] for queue, badges in words.items()}


def dead_letter_filters(name: str, error: str | None) -> dict[str, str]:
    """Return the admin filters that select the dead letters with this job name and error."""
    if error is None:
        return {"state": JobState.QUARANTINED.label, "job": name}
    return {"state": JobState.DEAD_LETTERED.label, "job": name} | (
        {"error": error} if is_class_name(error) else {}
    )


def _dead_letter_concerns(metrics: Metrics) -> Iterator[Concern]:
    """Yield one concern per job name and error. The overview shows these instead of one total per queue."""
    groups = sorted(metrics.dead_by_error.items(), key=lambda item: -len(item[1]))
    for rank, ((name, error), ids) in enumerate(groups):
        text = ngettext(
            "%(number)s job of %(name)s was dead-lettered: %(error)s.",
            "%(number)s jobs of %(name)s were dead-lettered: %(error)s.",
            len(ids),
        )
        if error is None:
            text = ngettext(
                "%(number)s job of %(name)s was quarantined.",
                "%(number)s jobs of %(name)s were quarantined.",
                len(ids),
            )
        number = BoundedCount(value=len(ids), more=metrics.has_more_dead_letters)
        text %= {"number": number, "name": name, "error": error_label(error)}
        if rank < MAX_DESCENDANT_QUERIES and metrics.behind_failed_parents.by_queue:
            held = stuck_children.count_descendants(
                ids, have_failed=True, limit=MAX_ROWS_READ, using=metrics.using
            )
            if held.value:
                count = BoundedCount(value=held.value, more=held.more or number.more)
                text += " " + _("Jobs that wait because of it: %(count)s.") % {"count": count}
        concern = Concern(text, "", len(ids), "job", dead_letter_filters(name, error), partial(max, ids))
        yield concern._replace(subject=(name, error), rule="given-up", word="given-up", number=number)


def error_label(error: str | None) -> str:
    """Return the label for a group of dead letters: its error, "quarantined" or "unknown error"."""
    return _("quarantined") if error is None else error or _("unknown error")
