"""The one list of rules by which work counts as stuck. A feature that adds a way to wait adds its rule here.

A rule yields everything it finds, however small, and names the threshold that applies. ``needs_attention``
compares with the setting ``THRESHOLDS``, and ``concerns_above_threshold`` with values that a caller passes.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from django_backwave import conf
from django_backwave.monitoring import findings
from django_backwave.monitoring.findings import Concern
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.monitoring.reads.waits import wait_verdicts

#: Maps the name of a threshold, or of a single rule, to the highest acceptable value. A rule that has no
#: entry under either name reports nothing.
type Thresholds = Mapping[str, float]

#: A threshold that every concern exceeds.
ALWAYS_EXCEEDED = -math.inf


class Rule(NamedTuple):
    """A monitoring rule. ``word`` is the overview's badge, and ``check`` the doctor's check id, if any."""

    word: str
    threshold: str
    check: str | None
    find: Callable[[Metrics], Iterable[Concern]]


#: All monitoring rules, by name. The name is also the label ``rule`` of ``backwave_needs_attention``.
RULES = {
    "database-locked": Rule("locked", "no_worker", None, findings.find_sqlite_write_lock),
    "given-up": Rule("given-up", "max_dead", "dead-letters", findings.find_dead_letters),
    "held": Rule("held", "max_dead", "held-children", findings.find_jobs_behind_failed_parent),
    "failing": Rule("failing", "notice", None, findings.find_failing_jobs),
    "late": Rule("late", "max_due_age", "late-jobs", findings.find_late_jobs),
    "many-due": Rule("late", "max_due", None, findings.find_large_backlogs),
    "behind-limit": Rule("behind", "max_due_age", "behind-limits", findings.find_jobs_behind_full_limits),
    "behind-key": Rule("behind", "max_due_age", "late-jobs", findings.find_waits_behind_same_key),
    "behind-sequence": Rule("behind", "max_due_age", "late-jobs", findings.find_sequence_waits),
    "unsent": Rule("late", "max_due_age", "late-messages", findings.find_unsent_messages),
    "undelivered": Rule("late", "max_due_age", "late-deliveries", findings.find_undelivered_jobs),
    "lapsed": Rule("late", "max_due_age", "lapsed-leases", findings.find_expired_leases),
    "stranded": Rule("held", "max_due_age", "stranded-children", findings.find_stranded_children),
    "untold": Rule("late", "max_due_age", "untold-children", findings.find_children_of_ended_parents),
    "no-worker": Rule("unserved", "no_worker", "no-worker", findings.find_missing_worker),
    "unserved": Rule("unserved", "require_served", "unserved-queues", findings.find_unserved_queues),
    "unserved-lane": Rule("unserved", "require_served", "unserved-lanes", findings.find_unserved_lanes),
    "unserved-name": Rule("unserved", "require_served", "unserved-names", findings.find_unserved_names),
    "unroutable": Rule("unserved", "max_due_age", "unroutable-jobs", findings.find_unroutable_jobs),
    "undeclared-limit": Rule("unserved", "require_served", "stopped-lanes", findings.find_undeclared_limits),
    "no-consumer": Rule("unserved", "require_served", "consumers", findings.find_missing_consumers),
    "consumer-stuck": Rule("blocked", "max_due_age", "consumers", findings.find_stuck_consumers),
    "silent": Rule("silent", "notice", None, findings.find_silent_workers),
    "no-progress": Rule("blocked", "max_running", "long-runs", findings.find_jobs_without_progress),
    "slot-kept": Rule("blocked", "notice", "kept-slots", findings.find_overrunning_handlers),
    "paused": Rule("paused", "max_paused", "pauses", findings.find_pauses),
    "limit-stopped": Rule("paused", "max_paused", "stopped-lanes", findings.find_stopped_limits),
    "schedule-failing": Rule("failing", "max_due_age", "schedules", findings.find_failing_schedules),
    "schedule-late": Rule("late", "max_due_age", "schedules", findings.find_late_schedules),
    "schedule-blocked": Rule("blocked", "max_due_age", "schedules", findings.find_blocked_schedules),
    "schedule-unserved": Rule("unserved", "require_served", "schedules", findings.find_unserved_schedules),
    "schedule-paused": Rule("paused", "max_paused", "pauses", findings.find_paused_schedules),
    "schedule-disputed": Rule("disputed", "notice", "schedules", findings.find_conflicting_schedules),
}

#: The rules that the overview, alerts and the metrics use.
MONITORED_RULES = [name for name in RULES if name != "many-due"]


def thresholds_from_options(options: Mapping[str, object]) -> dict[str, float]:
    """Extract the thresholds from the health check's parameters or from a command's options."""
    names = ("max_due_age", "max_due", "max_dead", "max_paused", "max_running")
    numbers = {name: options.get(name) for name in names}
    given = {name: value for name, value in numbers.items() if isinstance(value, int | float)}
    return given | ({"require_served": ALWAYS_EXCEEDED} if options.get("require_served") else {})


def threshold_of(rule: str, thresholds: Thresholds) -> float:
    """Return the highest acceptable value for a rule's concerns, or infinity if no threshold applies."""
    return thresholds.get(rule, thresholds.get(RULES[rule].threshold, math.inf))


def rules_with_threshold(thresholds: Thresholds) -> list[str]:
    """Return the rules that have a threshold."""
    return [name for name in RULES if threshold_of(name, thresholds) < math.inf]


def find_concerns(metrics: Metrics, rules: Iterable[str]) -> Iterator[Concern]:
    """Yield every concern that these rules find. Call this inside ``Metrics.read``."""
    for name in rules:
        if name in metrics.concerns_by_rule:
            yield from metrics.concerns_by_rule[name]
            continue
        found = []
        for each in RULES[name].find(metrics):
            found.append(each._replace(rule=name, word=RULES[name].word))
            yield found[-1]
        metrics.concerns_by_rule[name] = found


def concerns_above_threshold(
    concerns: Iterable[Concern], thresholds: Thresholds, *, excuse: bool = True
) -> Iterator[Concern]:
    """Yield the concerns whose value is above their threshold.

    Concerns about jobs that are paused or due later are skipped, unless ``excuse`` is False.
    """
    for each in concerns:
        if each.value > threshold_of(each.rule, thresholds) and not (excuse and each.excused):
            yield each


def needs_attention(concern: Concern, given: Thresholds | None = None) -> bool:
    """Whether a concern should be reported. The thresholds in ``given`` override the setting."""
    name, value = RULES[concern.rule].threshold, concern.value
    if concern.excused:
        return False
    if given and (concern.rule in given or name in given):
        return value > threshold_of(concern.rule, given)
    if concern.rule == "no-worker":
        return value > conf.threshold("max_without_worker", None)
    if name in ("max_due_age", "require_served") and concern.rule != "schedule-failing":
        return value == math.inf or wait_verdicts.is_wait_too_long(
            concern.queue,
            value,
            is_progressing=concern.is_progressing,
            needs_worker=concern.rule != "consumer-stuck",
        )
    return name not in ("max_paused", "max_running") or value > conf.threshold(name, concern.queue)


def find_reportable_concerns(metrics: Metrics, rules: Iterable[str]) -> Iterator[Concern]:
    """Yield the concerns of these rules that need attention, without reducing them to their root causes."""
    return filter(needs_attention, find_concerns(metrics, rules))
