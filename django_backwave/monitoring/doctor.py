"""Runs the doctor: the checks of ``doctor_checks/``, and the rules with the doctor's thresholds."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial

from django_backwave import conf
from django_backwave.base.why_messages import reason
from django_backwave.client import registry
from django_backwave.models.readable import skipping
from django_backwave.monitoring import rules
from django_backwave.monitoring.doctor_checks import Limits, Result, Severity, steps
from django_backwave.monitoring.doctor_checks.results import Unavailable
from django_backwave.monitoring.doctor_checks.run_checks import Group, answers, groups
from django_backwave.monitoring.findings import Concern, ask_why
from django_backwave.monitoring.reads.metrics import Bounds, Figures
from django_backwave.store.reads.pauses import MOST_NAMED
from django_backwave.store.reads.queues import MOST

#: The rule checks that report an error and not a warning, because they find rows this package never writes.
ERRORS = {"stranded-children"}

CHECKS = tuple(dict.fromkeys(rule.check for rule in rules.RULES.values() if rule.check))


def examine(
    *,
    known: Collection[str] | None,
    limits: Limits | None = None,
    using: str,
    others: Sequence[str] = (),
    now: datetime | None = None,
) -> list[Result]:
    """Return the result of every check, in a fixed order. Writes nothing and holds no snapshot.

    ``known`` are the job names that this code defines, or None if discovery failed. A check that can't run
    reports that in its result, and the others continue. The rules also run on the databases in ``others``.
    """
    limits = limits or Limits()
    bounds = Bounds(dead=max(MOST, limits.dead + 1), waiting=max(MOST, limits.dead + 1), children=limits.rows)
    metrics = Figures(using, bounds, is_main=True, now=now)
    elsewhere = [Figures(each, bounds) for each in others]
    rule_groups = [Group((check,), partial(_check, check, metrics, elsewhere, limits)) for check in CHECKS]
    rule_groups.append(Group(("undeclared-steps",), partial(_check_steps, known, limits, using)))
    all_groups = list(groups(known, rule_groups, limits, using, now))
    if elsewhere:  # last, because the rules' reads reveal which databases don't answer
        all_groups.append(Group(("other-databases",), partial(_check_others, elsewhere)))
    results = [result for group in all_groups for result in answers(group, limits, using)]
    return _after_write_lock(results)


def _after_write_lock(results: list[Result]) -> list[Result]:
    """If SQLite's write lock blocks the workers, advise fixing it first, because it causes other warnings."""
    locked = reason("database-locked").text
    lock = next((each for each in results if each.text == locked), None)
    if lock is None:
        return results
    return [
        replace(each, remedy=f"Fix {lock.check} first. If this remains: {each.remedy}")
        if each is not lock and each.severity is Severity.WARNING and each.remedy
        else each
        for each in results
    ]


def _check_others(elsewhere: Sequence[Figures]) -> Iterator[Result]:
    if away := [each.using for each in elsewhere if each.failed]:
        yield Result(
            check="other-databases",
            severity=Severity.WARNING,
            text=" ".join(f"{using}: The database does not answer." for using in away),
            remedy="The other checks may miss the jobs there. Check the server and the network; "
            f"backwave_doctor --database {away[0]} shows the error.",
        )


def _check_steps(known: Collection[str] | None, limits: Limits, using: str) -> Iterator[Result]:
    if known is None:
        raise Unavailable("the modules that define handlers cannot be imported; run manage.py check")
    declared = {name: task.steps for name in known if (task := registry.resolve(name)) is not None}
    return steps.check_words(declared, limits, using=using)


def _given(limits: Limits) -> rules.Thresholds:
    """Return the thresholds given as command options. The others come from the setting ``THRESHOLDS``."""
    flags = {"max_due_age": limits.due_age, "max_paused": limits.pause_age, "max_running": limits.running}
    given = rules.thresholds_of(flags | {"max_dead": limits.dead})
    if limits.due_age is not None:  # that option is meant for backlogs, so cap it for the rules below
        brief = min(conf.threshold("max_standstill", None), limits.due_age)
        given |= dict.fromkeys(("lapsed", "untold", "unroutable", "schedule-late"), brief)
        given["schedule-failing"] = rules.ANY
    return given


def _check(check: str, metrics: Figures, elsewhere: Sequence[Figures], limits: Limits) -> Iterator[Result]:
    def concerns(source: Figures) -> list[Concern]:
        rule_names = [name for name, rule in rules.RULES.items() if rule.check == check]
        all_found = rules.found(source, rule_names)
        return [each for each in all_found if rules.needs_attention(each, _given(limits))]

    with skipping():
        found = concerns(metrics)
        why_hints = [ask_why(found)]
    for other in (each for each in elsewhere if not (each.failed or each.absent)):
        other_concerns = other.read(partial(concerns, other)) or []
        found += [each._replace(text=f"{other.using}: {each.text}") for each in other_concerns]
        if other_concerns:
            why_hints.append(other.read(partial(ask_why, other_concerns, other.using)) or "")
    if named := found[:MOST_NAMED]:
        more = " backwave_status lists the others." if named != found else ""
        yield Result(
            check=check,
            severity=Severity.ERROR if check in ERRORS else Severity.WARNING,
            text=" ".join(dict.fromkeys(each.text for each in named)) + more,
            remedy=" ".join(filter(None, [*dict.fromkeys(each.remedy for each in named), *why_hints])),
        )
