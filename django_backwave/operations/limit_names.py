"""Resolves the limit and tenant names that an operator gives, and warns if an override has no effect."""

from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from django_backwave.client import discovery, lanes, limits, registry
from django_backwave.client.name_checks import checked_word
from django_backwave.client.payload import shown
from django_backwave.core.bounds import LANE_LENGTH
from django_backwave.core.limit_routes import can_give
from django_backwave.core.limits import LimitRule, Numbers, lane_of, limit_of, tenant_of
from django_backwave.core.user_input import cleaned, read_name, text_in
from django_backwave.exceptions import InvalidJob
from django_backwave.logs import get_logger
from django_backwave.monitoring.reads import limits as reads
from django_backwave.monitoring.reads import tenants
from django_backwave.store.database import clock
from django_backwave.store.limits import declarations

logger = get_logger("names")

#: How many of a limit's lanes are checked to decide whether the limit is still in use.
MOST_LANES = 20

#: The warning code for a tenant that no job can have. The admin rejects such a tenant, but ``set_limit()``
#: only warns, because 0.2.0 accepted it.
IMPOSSIBLE = "impossible_tenant"


def key_of(typed: str, each: str | None, using: str) -> str:
    """Return the key of a limit's or a tenant's row. Either argument may be a pasted lane.

    Creates the row of a limit that no worker has seen yet. Raises InvalidJob.
    """
    discovery.discover_if_possible()
    code, stored = lanes.declared(registry.tasks()), dict(reads.rules(using=using).values_list("pk", "each"))
    if each is None and tenant_of(cleaned(text_in(typed))):
        typed, each = limit_of(cleaned(typed)), cleaned(typed)
    name, known, nearest = read_name(text_in(typed), {*code, *stored})
    if not known and any(limit_of(lane) == name for lane, _, _ in reads.waiting(using=using)):
        # Jobs wait under this limit, but it was removed from the code before any worker saw it.
        code[name], known = LimitRule(False, Numbers()), True
    if not known:
        raise InvalidJob(
            f"There is no limit named {shown(typed)}. {_advice(name, nearest, {*code, *stored})}"
        )
    if each is not None and not (stored[name] if name in stored else code[name].each):
        raise InvalidJob(f"The limit {name!r} counts for all tenants together. Leave out each.")
    if name not in stored:
        declarations.declare({name: code[name]}, set(), using=using)
    return name if each is None else lane_of(name, _tenant(name, each, {*code, *stored}, using))


def _advice(name: str, nearest: str | None, known: Collection[str]) -> str:
    if (task := registry.resolve(name)) and limits.of(task):
        return f"That job has: {_quoted(each.name or '' for each in limits.of(task))}."
    if nearest and not task:  # for a job's name, the closest match could be another job's limit
        return f"Did you mean {nearest!r}?"
    return (
        "The admin's page Limits lists them." if known and not task else "Give a job limit=Limit(...) first."
    )


def _quoted(names: Iterable[str]) -> str:
    return ", ".join(map(repr, sorted(names)))


def _tenant(name: str, typed: str, names: Collection[str], using: str) -> str:
    """Strip what pasting adds to a tenant's name, unless a tenant with jobs has exactly that spelling."""
    typed = checked_word(typed, "each", LANE_LENGTH, "Name the tenant as the limit's each= does.")
    text = cleaned(typed)
    if "/" in text and limit_of(text) in names:
        text = tenant_of(text)
    if text != typed and tenants.is_seen(name, typed, using=using):
        text = typed
    return limits.check_tenant(text, "each")


class Doubt(NamedTuple):
    """A reason why an override may affect no job. ``action`` is the ``action=`` value of its log line."""

    action: str
    text: str


def log(key: str, found: Iterable[Doubt]) -> None:
    """Log the warnings about a limit key."""
    for doubt in found:
        logger.warning("action=%s limit=%s: %s", doubt.action, key, doubt.text)


def doubts(key: str, using: str) -> Iterator[Doubt]:
    """Yield the reasons why an override for this limit or tenant may have no effect."""
    name, tenant = limit_of(key), tenant_of(key)
    yield from if_unused(key, using)
    if tenant and not tenants.is_seen(name, tenant, using=using):
        yield _unseen(name, tenant, using)
    if tenant and reads.rules(using=using).filter(pk=name, set_at_once=0).exists():
        yield Doubt("stopped_limit", f"The whole limit {name!r} is stopped, so no tenant starts jobs.")


def if_unused(key: str, using: str) -> Iterator[Doubt]:
    """Yield a warning if no job uses the key's limit any more, even if old lanes still have its name."""
    discovery.discover_if_possible()
    name, code, by_job = limit_of(key), lanes.declared(registry.tasks()), reads.limits_of_jobs(using=using)
    jobs = code[name].jobs if name in code else ()
    if any(name in job_limits for job_limits in by_job.values()) or any(job not in by_job for job in jobs):
        return  # workers use the limit, or will use it once they run this code
    old = [each for each in reads.waiting(using=using) if limit_of(each[0]) == name][:MOST_LANES]
    lane_gates = reads.gates_of_lanes(old, clock.read(using), using=using)
    passed = {each for gates in lane_gates for each in gates}
    if name not in passed:
        successors = {*passed, *(each for job in (name, *jobs) for each in by_job.get(job, ()))}
        advice = f" Its jobs now have: {_quoted(successors)}." if successors else ""
        yield Doubt("unused_limit", f"No job passes the limit {name!r} any more.{advice}")


def _unseen(name: str, tenant: str, using: str) -> Doubt:
    """Return the warning about a tenant without jobs."""
    formats = sorted(
        {
            each.each
            for task in registry.tasks()
            for each in limits.of(task)
            if each.name == name and each.each
        }
    )
    if formats and not any(can_give(each, tenant) for each in formats):
        return Doubt(
            IMPOSSIBLE,
            f"The tenants of the limit {name!r} are written as {formats[0]!r}, with the job's arguments "
            f"filled in, got {shown(tenant)}.",
        )
    return Doubt("unknown_tenant", f"No job of {lane_of(name, tenant)!r} waits or has run lately.")
