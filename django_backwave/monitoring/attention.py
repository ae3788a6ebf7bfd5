"""Turns the verdicts into the overview's lines and badges: each cause once, and dead letters by error."""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import partial

from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_backwave.core.states import JobState
from django_backwave.monitoring import rules
from django_backwave.monitoring.findings import Concern
from django_backwave.monitoring.reads.figures import Figures
from django_backwave.store.reads.failures import is_class_name
from django_backwave.store.reads.queues import Number

#: The worst first.
WORDS = {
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
}

#: For a rule, those that name its cause better if they speak of the same queue or schedule.
_BETTER = {
    "late": ("unserved", "unserved-lane", "undeclared-limit"),
    "unsent": ("late", "unserved"),
    "undelivered": ("late", "unserved"),
    "schedule-late": ("schedule-unserved",),
}


def tone(word: str) -> str:
    """Return the colour of a word's badge."""
    return "warn" if word in ("silent", "disputed", "paused") else "bad"


def concerns(figures: Figures) -> Iterator[Concern]:
    """Yield all that needs attention. After a time-out it yields what was found before."""
    groups, found = list(_given_up(figures)), list[Concern]()
    try:
        found.extend(judged(figures))
    finally:
        failing = {each.subject: each for each in found if each.rule == "failing"}
        yield from (_with_failures(each, failing.get(each.subject)) for each in groups)
        yield from without_echoes(each for each in found if each.subject not in figures.given_up)


def judged(figures: Figures) -> Iterator[Concern]:
    """Yield what needs attention besides dead letters, also what only follows from something else."""
    return rules.judge(figures, {**rules.ATTENTION, "given-up": math.inf})


def _with_failures(group: Concern, failing: Concern | None) -> Concern:
    """Return one line for a job and error that is both given up and failing."""
    if failing is None:
        return group
    more = _("That error hit %(count)s attempts in the last hour.") % {"count": f"{failing.value:,}"}
    return group._replace(text=f"{group.text} {more}", rule=failing.rule)


def without_echoes(concerns: Iterable[Concern]) -> list[Concern]:
    """Leave out the concerns that only follow from another one."""
    found = list(concerns)
    about = {(each.rule, each.queue or each.subject) for each in found}
    named = {each.rule for each in found}
    echoes = {"no-worker"} if named & {"unserved", "unserved-lane"} else set()
    echoes |= {"schedule-unserved"} if "no-worker" in named else set()
    unknown = {(each.queue, each.subject) for each in found if each.rule == "unserved-name"}
    return [
        each
        for each in found
        if each.rule not in echoes
        and not (each.rule == "unroutable" and (each.queue, each.subject) in unknown)
        and not any(
            (rule, each.queue or each.subject) in about
            for rule in _BETTER.get(each.rule, ())
            if rule not in echoes
        )
    ]


def queue_words(figures: Figures) -> dict[str, list[str]]:
    """Return the badges of the queues that have any, the worst first. A pause shows from its first second."""
    words: defaultdict[str, set[str]] = defaultdict(
        set, {queue: {"paused"} for queue in figures.paused.queues}
    )
    for each in without_echoes(judged(figures)):
        if each.queue is not None:
            words[each.queue].add(each.word)
    for queue in (queue for counts in figures.dead.values() for queue in counts.by_queue):
        words[queue].add("given-up")
    return {queue: [word for word in WORDS if word in its] for queue, its in words.items()}


def group_query(name: str, error: str | None) -> dict[str, str]:
    """Return the filters that select the given-up jobs of a group."""
    if error is None:
        return {"state": JobState.QUARANTINED.label, "job": name}
    return {"state": JobState.DEAD_LETTERED.label, "job": name} | (
        {"error": error} if is_class_name(error) else {}
    )


def _given_up(figures: Figures) -> Iterator[Concern]:
    """Yield a line for each job and error in place of the rule's line for each queue."""
    for (name, error), ids in sorted(figures.given_up.items(), key=lambda item: -len(item[1])):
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
        number = Number(value=len(ids), more=figures.more_given_up)
        text %= {"number": number, "name": name, "error": error_label(error)}
        concern = Concern(text, "", len(ids), "job", group_query(name, error), partial(max, ids))
        yield concern._replace(subject=(name, error), rule="given-up", word="given-up")


def error_label(error: str | None) -> str:
    """Return a group's error for people."""
    return _("quarantined") if error is None else error or _("unknown error")
