"""Runs the doctor: the checks of this folder, and the rules of ``monitoring/rules.py``."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial

from django_backwave import conf
from django_backwave.base import tenant_apps
from django_backwave.client import registry
from django_backwave.models.readable import skipping_unreadable
from django_backwave.monitoring import rules
from django_backwave.monitoring.doctor import CheckLimits, CheckResult, Severity, steps
from django_backwave.monitoring.doctor.results import Unavailable
from django_backwave.monitoring.doctor.run_checks import CheckGroup, all_check_groups, run_check_group
from django_backwave.monitoring.doctor.tenant_tables import check_tenant_tables
from django_backwave.monitoring.findings import Concern, why_command_hint
from django_backwave.monitoring.reads.metrics import Metrics, ReadBounds
from django_backwave.store.reads.pauses import MAX_ITEMS_LISTED
from django_backwave.store.reads.queues import MAX_COUNT
from django_backwave.why_messages import build_reason

#: The checks whose findings are errors instead of warnings, because this package never writes such rows.
ERROR_SEVERITY_CHECKS = {"stranded-children"}

RULE_CHECKS = tuple(dict.fromkeys(rule.check for rule in rules.RULES.values() if rule.check))


def run_all_checks(
    *,
    known: Collection[str] | None,
    limits: CheckLimits | None = None,
    using: str,
    others: Sequence[str] = (),
    now: datetime | None = None,
) -> list[CheckResult]:
    """Return the result of every check, in a fixed order. Writes nothing and holds no snapshot.

    ``known`` are the job names that this code defines, or None if discovery failed. A check that can't run
    reports that in its result, and the others continue. The rules also run on the databases in ``others``.
    """
    limits = limits or CheckLimits()
    bounds = ReadBounds(
        dead=max(MAX_COUNT, limits.dead + 1), waiting=max(MAX_COUNT, limits.dead + 1), children=limits.rows
    )
    metrics = Metrics(using, bounds, is_main=True, now=now)
    other_metrics = [Metrics(each, bounds) for each in others]
    rule_groups = [
        CheckGroup((check,), partial(_check_rules, check, metrics, other_metrics, limits))
        for check in RULE_CHECKS
        # The doctor also runs where no worker is expected, as before a deploy, so this check is opt-in.
        if check != "no-worker" or conf.allowed_worker_gap()
    ]
    rule_groups.append(CheckGroup(("undeclared-steps",), partial(_check_steps, known, limits, using)))
    if conf.value("ENCRYPTION_KEYS"):
        check_keys = partial(_check_encryption_keys, other_metrics, limits, using)
        rule_groups.append(CheckGroup(("missing-keys", "older-keys"), check_keys))
    if tenant_apps.has_tenant_schemas(using):
        rule_groups.append(CheckGroup(("tenant-tables",), partial(check_tenant_tables, using=using)))
    all_groups = list(all_check_groups(known, rule_groups, limits, using, now))
    # Run this check last: it reports the other databases on which the earlier checks' queries have failed.
    if other_metrics:
        all_groups.append(CheckGroup(("other-databases",), partial(_check_other_databases, other_metrics)))
    results = [result for group in all_groups for result in run_check_group(group, limits, using)]
    return _advise_fixing_write_lock_first(results)


def _advise_fixing_write_lock_first(results: list[CheckResult]) -> list[CheckResult]:
    """If SQLite's write lock blocks the workers, advise fixing it first, because it causes other warnings."""
    locked = build_reason("database-locked").text
    lock = next((each for each in results if each.text == locked), None)
    if lock is None:
        return results
    return [
        replace(each, remedy=f"Fix {lock.check} first. If this remains: {each.remedy}")
        if each is not lock and each.severity is Severity.WARNING and each.remedy
        else each
        for each in results
    ]


def _check_other_databases(other_metrics: Sequence[Metrics]) -> Iterator[CheckResult]:
    if unreachable := [each.using for each in other_metrics if each.failed]:
        yield CheckResult(
            check="other-databases",
            severity=Severity.WARNING,
            text=" ".join(f"{using}: The database does not answer." for using in unreachable),
            remedy="The other checks may miss the jobs there. Check the server and the network; "
            f"backwave_doctor --database {unreachable[0]} shows the error.",
        )


def _check_steps(
    known_names: Collection[str] | None, limits: CheckLimits, using: str
) -> Iterator[CheckResult]:
    if known_names is None:
        raise Unavailable("the modules that define handlers cannot be imported; run manage.py check")
    declared = {name: task.steps for name in known_names if (task := registry.resolve(name)) is not None}
    return steps.check_undeclared_steps(declared, limits, using=using)


def _check_encryption_keys(
    other_metrics: Sequence[Metrics], limits: CheckLimits, using: str
) -> Iterator[CheckResult]:
    # Import only now, so that projects without keys never load the cryptography.
    from django_backwave.base import encryption
    from django_backwave.monitoring.doctor.encryption_keys import KeyUsage, report_key_usage

    if problem := encryption.find_configuration_problem():
        raise Unavailable(*problem)
    usage = KeyUsage()
    usage.read_database(limits, using)
    for other in other_metrics:
        if not other.failed:
            other.read(partial(usage.read_database, limits, other.using))
    return report_key_usage(usage, limits, unread=[each.using for each in other_metrics if each.failed])


def _thresholds_from_options(limits: CheckLimits) -> rules.Thresholds:
    """Return the thresholds given as command options. The others come from the setting ``THRESHOLDS``."""
    flags = {"max_due_age": limits.due_age, "max_paused": limits.pause_age, "max_running": limits.running}
    given = rules.thresholds_from_options(flags | {"max_dead": limits.dead})
    # ``--max-due-age`` is meant for backlogs, and may be large. The rules below find stuck work, so for them
    # the threshold is at most the setting's ``max_standstill``.
    if limits.due_age is not None:
        capped = min(conf.threshold("max_standstill", None) + conf.allowed_worker_gap(), limits.due_age)
        given |= dict.fromkeys(("lapsed", "untold", "unroutable", "schedule-late"), capped)
        given["schedule-failing"] = rules.ALWAYS_EXCEEDED
    return given


def _check_rules(
    check: str, metrics: Metrics, other_metrics: Sequence[Metrics], limits: CheckLimits
) -> Iterator[CheckResult]:
    def concerns(source: Metrics) -> list[Concern]:
        rule_names = [name for name, rule in rules.RULES.items() if rule.check == check]
        all_found = rules.find_concerns(source, rule_names)
        return [each for each in all_found if rules.needs_attention(each, _thresholds_from_options(limits))]

    with skipping_unreadable():
        found = concerns(metrics)
        why_hints = [why_command_hint(found)]
    for other in (each for each in other_metrics if not (each.failed or each.lacks_tables)):
        other_concerns = other.read(partial(concerns, other)) or []
        found += [each._replace(text=f"{other.using}: {each.text}") for each in other_concerns]
        if other_concerns:
            why_hints.append(other.read(partial(why_command_hint, other_concerns, other.using)) or "")
    if named := found[:MAX_ITEMS_LISTED]:
        more = " backwave_status lists the others." if named != found else ""
        if any(each.rule in ("given-up", "held") for each in named):
            why_hints.append("In a shell, manage.py backwave_jobs can list, requeue, discard and cancel.")
        yield CheckResult(
            check=check,
            severity=Severity.ERROR if check in ERROR_SEVERITY_CHECKS else Severity.WARNING,
            text=" ".join(dict.fromkeys(each.text for each in named)) + more,
            remedy=" ".join(filter(None, [*dict.fromkeys(each.remedy for each in named), *why_hints])),
        )
