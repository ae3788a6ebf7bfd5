"""Resolves the limit and tenant names that an operator gives, and warns if an override has no effect."""

from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from django_backwave.base.reprs import short_repr
from django_backwave.client import discovery, lanes, limits, registry
from django_backwave.client.name_checks import check_short_string
from django_backwave.core.bounds import LANE_LENGTH
from django_backwave.core.limiting.limit_routes import can_format_tenant
from django_backwave.core.limiting.limits import LimitNumbers, LimitRule, lane_of, limit_of, tenant_of
from django_backwave.core.text.user_input import as_plain_string, clean_input, look_up_typed_name
from django_backwave.exceptions import InvalidJob
from django_backwave.logs import get_logger
from django_backwave.monitoring.reads.waits import limits as reads
from django_backwave.store.database import clock
from django_backwave.store.limits import declarations

logger = get_logger("names")

#: How many of a limit's lanes are checked to decide whether the limit is still in use.
MAX_CHECKED_LANES = 20


def resolve_limit_key(typed: str, each: str | None, using: str) -> str:
    """Return the primary key of the Limit row for the limit named ``typed``, or for its tenant ``each``.

    Either argument may be a whole lane name, "limit/tenant", as copied from the admin. If no worker has
    stored the limit yet, its row is created. Raises InvalidJob for an unknown limit or an invalid tenant.
    """
    discovery.discover_ignoring_errors()
    code, stored = (
        lanes.collect_limit_rules(registry.tasks()),
        dict(reads.limit_rows(using=using).values_list("pk", "each")),
    )
    if each is None and tenant_of(clean_input(as_plain_string(typed))):
        typed, each = limit_of(clean_input(typed)), clean_input(typed)
    name, known, nearest = look_up_typed_name(as_plain_string(typed), {*code, *stored})
    if not known and any(limit_of(lane) == name for lane, _, _ in reads.waiting_lanes(using=using)):
        # Jobs wait under this limit, but it was removed from the code before any worker stored its row.
        # Accept the name anyway, with an empty rule, so that an operator can still override the limit.
        code[name], known = LimitRule(False, LimitNumbers()), True
    if not known:
        raise InvalidJob(
            f"There is no limit named {short_repr(typed)}. "
            f"{_unknown_limit_advice(name, nearest, {*code, *stored})}"
        )
    if each is not None and not (stored[name] if name in stored else code[name].each):
        raise InvalidJob(f"The limit {name!r} counts for all tenants together. Leave out each.")
    if name not in stored:
        declarations.declare_limits({name: code[name]}, set(), using=using)
    return name if each is None else lane_of(name, _clean_tenant_name(name, each, {*code, *stored}, using))


def _unknown_limit_advice(name: str, nearest: str | None, known: Collection[str]) -> str:
    if (task := registry.resolve(name)) and limits.for_task(task):
        return f"That job has: {_quote_names(each.name or '' for each in limits.for_task(task))}."
    # If the user typed a job's name, suggest nothing: the closest match could be another job's limit.
    if nearest and not task:
        return f"Did you mean {nearest!r}?"
    return (
        "The admin's page Limits lists them." if known and not task else "Give a job limit=Limit(...) first."
    )


def _quote_names(names: Iterable[str]) -> str:
    return ", ".join(map(repr, sorted(names)))


def _clean_tenant_name(name: str, typed: str, names: Collection[str], using: str) -> str:
    """Remove pasted quotes, spaces and a leading "limit/" from a tenant's name.

    The name is left as it was typed if jobs exist for a tenant with exactly that spelling.
    """
    typed = check_short_string(typed, "each", LANE_LENGTH, "Name the tenant as the limit's each= does.")
    text = clean_input(typed)
    if "/" in text and limit_of(text) in names:
        text = tenant_of(text)
    if text != typed and reads.is_known_tenant(name, typed, using=using):
        text = typed
    return limits.check_tenant(text, "each")


class LimitOverrideWarning(NamedTuple):
    """A warning that an override of a limit may affect no job.

    ``action`` is the warning's code, which is logged as ``action=...``.
    """

    action: str
    text: str


def log_warnings(key: str, notices: Iterable[LimitOverrideWarning]) -> None:
    """Log each warning about the limit or tenant that ``key`` names."""
    for notice in notices:
        logger.warning("action=%s limit=%s: %s", notice.action, key, notice.text)


def check_override(key: str, using: str) -> list[LimitOverrideWarning]:
    """Return the reasons why an override for this limit or tenant may have no effect.

    Raises InvalidJob if the tenant's name doesn't fit the limit's ``each`` format, so no job can have it.
    """
    name, tenant = limit_of(key), tenant_of(key)
    warnings = list(unused_limit_warnings(key, using))
    if tenant and not reads.is_known_tenant(name, tenant, using=using):
        _check_tenant_format(name, tenant)
        warnings.append(LimitOverrideWarning("unknown_tenant", f"No job of {key!r} waits or has run lately."))
    if tenant and reads.limit_rows(using=using).filter(pk=name, set_at_once=0).exists():
        text = f"The whole limit {name!r} is stopped, so no tenant starts jobs."
        warnings.append(LimitOverrideWarning("stopped_limit", text))
    return warnings


def unused_limit_warnings(key: str, using: str) -> Iterator[LimitOverrideWarning]:
    """Yield a warning if this limit no longer applies to any job.

    That can be so even while jobs wait in lanes named after the limit, if other limits now control them.
    """
    discovery.discover_ignoring_errors()
    name, code, by_job = (
        limit_of(key),
        lanes.collect_limit_rules(registry.tasks()),
        reads.limits_by_job_name(using=using),
    )
    jobs = code[name].jobs if name in code else ()
    if any(name in job_limits for job_limits in by_job.values()) or any(job not in by_job for job in jobs):
        return  # workers use the limit, or will use it once they run this code
    old = [each for each in reads.waiting_lanes(using=using) if limit_of(each[0]) == name][:MAX_CHECKED_LANES]
    lane_gates = reads.limit_states_for_lanes(old, clock.read(using), using=using)
    passed = {each for gates in lane_gates for each in gates}
    if name not in passed:
        successors = {*passed, *(each for job in (name, *jobs) for each in by_job.get(job, ()))}
        advice = f" Its jobs now have: {_quote_names(successors)}." if successors else ""
        yield LimitOverrideWarning("unused_limit", f"No job passes the limit {name!r} any more.{advice}")


def _check_tenant_format(name: str, tenant: str) -> None:
    formats = sorted(
        {
            each.each
            for task in registry.tasks()
            for each in limits.for_task(task)
            if each.name == name and each.each
        }
    )
    if formats and not any(can_format_tenant(each, tenant) for each in formats):
        raise InvalidJob(
            f"The tenants of the limit {name!r} are written as {formats[0]!r}, with the job's arguments "
            f"filled in, got {short_repr(tenant)}."
        )
