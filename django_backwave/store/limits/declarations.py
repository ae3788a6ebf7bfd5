"""Writes the limits that a worker's code declares to their rows. Operators' overrides are kept."""

from collections.abc import Mapping, Set
from datetime import datetime

from django.db.models import Q

from django_backwave.core.limiting.limit_routes import can_format_tenant
from django_backwave.core.limiting.limits import LimitNumbers, LimitRule, limit_of, tenant_of
from django_backwave.logs import get_logger
from django_backwave.models import Limit
from django_backwave.store.database import clock
from django_backwave.store.database.upsert import upsert
from django_backwave.store.limits.gates import matches_limit_or_its_lanes, write_unless_locked

logger = get_logger("store")

_DECLARED_COLUMNS = ("each", *LimitNumbers._fields, "jobs")
_INHERITED_COLUMNS = ("set_at_once", "set_starts", "set_per", "set_by", "closed_until", "spent", "spent_at")


def declare_limits(
    declared: Mapping[str, LimitRule], job_names: Set[str], *, using: str, now: datetime | None = None
) -> bool:
    """Write the limits that this worker's code declares to their rows; return False if a row was locked.

    ``job_names``: all job names that the code defines, with or without a limit.
    """
    names = {*declared, *(name for rule in declared.values() for name in rule.was)}
    overridden = Q(set_at_once__isnull=False) | Q(set_starts__isnull=False)
    rows = Limit.objects.using(using).readable().filter(Q(pk__in=names) | Q(jobs__isnull=False) | overridden)
    stored = {row.key: row for row in rows if "/" not in row.key}
    if job_names:
        _warn_of_impossible_tenants(sorted(row.key for row in rows if tenant_of(row.key)), declared)
    wanted = _desired_rows(declared, job_names, stored)
    changed = [
        row
        for row in wanted
        if row.key not in stored or _declared_values(row) != _declared_values(stored[row.key])
    ]
    if not changed:
        return True
    with write_unless_locked(using):
        at = clock.read(using, now)
        for row in changed:
            row.spent_at = at
            former_names = declared[row.key].was if row.key in declared else ()
            if former_names and (row.key not in stored or stored[row.key].jobs == []):
                _inherit_from_former_name(row.key, former_names, using)
        upsert(Limit, changed, _DECLARED_COLUMNS, using=using)
        for row in changed:
            _warn_if_jobs_left_limit(stored.get(row.key), row, declared)
        return True
    return False


def _desired_rows(
    declared: Mapping[str, LimitRule], job_names: Set[str], stored: Mapping[str, Limit]
) -> list[Limit]:
    """Return the limit rows as they should be, keeping the job names that only other workers' code has."""
    rows = []
    for key in sorted({*declared, *stored}):
        old = stored.get(key) or Limit()
        rule = declared.get(key) or LimitRule(old.each, LimitNumbers(old.at_once, old.starts, old.per))
        jobs = sorted({*(set(old.job_names) - job_names), *rule.jobs}) if job_names else old.jobs
        rows.append(Limit(key, each=rule.each, jobs=jobs, **rule.numbers._asdict()))
    return rows


def _declared_values(row: Limit) -> list[object]:
    return [getattr(row, column) for column in _DECLARED_COLUMNS]


def _inherit_from_former_name(name: str, former_names: tuple[str, ...], using: str) -> None:
    """Copy overrides, closing times and rate usage from a renamed job's old limit to its new one."""
    limits = Limit.objects.using(using).readable()
    former = [row for row in limits.filter(pk__in=former_names) if row.jobs != []]
    if former:
        old = max(former, key=lambda row: (row.jobs is not None, row.spent_at)).key
        rows = (
            limits.filter(matches_limit_or_its_lanes(old, "key"))
            .order_by("pk")
            .values("pk", *_INHERITED_COLUMNS)
        )
        copies = [Limit(name + row.pop("pk").removeprefix(old), **row) for row in rows]
        upsert(Limit, copies, _INHERITED_COLUMNS, using=using)


def _warn_if_jobs_left_limit(old: Limit | None, new: Limit, declared: Mapping[str, LimitRule]) -> None:
    """Warn if a deploy has moved jobs out of a limit, so an operator's override no longer covers them."""
    if old is None or (old.set_at_once is None and not old.set_starts):
        return
    left = sorted(set(old.job_names) - set(new.job_names))
    if left and not any(old.key in rule.was for rule in declared.values()):
        line = "action=left_limit limit=%s names=%s: the operator's override no longer applies to these jobs"
        logger.warning(line, old.key, ",".join(left))


def _warn_of_impossible_tenants(overridden: list[str], declared: Mapping[str, LimitRule]) -> None:
    """Warn of an operator's overrides that have no effect, because no job can belong to their tenant."""
    impossible = [
        key
        for key in overridden
        if (rule := declared.get(limit_of(key)))
        if not any(can_format_tenant(each, tenant_of(key)) for each in rule.formats)
    ]
    if impossible:
        line = (
            "action=left_tenant count=%s limits=%s: no job is of these tenants, so their overrides do nothing"
        )
        logger.warning(line, len(impossible), ",".join(impossible[:10]))
