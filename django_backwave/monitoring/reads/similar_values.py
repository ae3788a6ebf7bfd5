"""Compares the error, tag or lane of a filter with those of recent jobs, to find what was meant.

It never offers another tag's value or another tenant: "customer=8" is no misspelling of "customer=7", and
whoever followed that advice might cancel the wrong customer's jobs.
"""

import re
from uuid import UUID

from django.db.models import F

from django_backwave.core.limits import lane_of, limit_of, tenant_of
from django_backwave.core.outcome import short_class
from django_backwave.core.states import JobState
from django_backwave.core.user_input import Name, cleaned, exact_name
from django_backwave.models import Attempt, Job
from django_backwave.models.fields import by_instant
from django_backwave.monitoring.reads import limits, listed, tenants
from django_backwave.store.tags import tagged


def of_error(typed: str, *, using: str) -> Name:
    """Look up an error's class. If it has only caused another error, suggest that other one."""
    paths = listed.recent_errors(Job.objects.using(using))
    classes, short = {short_class(path) for path in paths}, short_class(typed)
    if typed in classes or typed in paths:
        return Name(typed, True)
    if short in classes:
        return Name(typed, False, short)
    return Name(typed, False, _raised_from(short, using) or exact_name(short, classes).nearest)


def _raised_from(error: str, using: str) -> str | None:
    """Return the class that ended a recent job after an error of this class. Only tracebacks tell."""
    attempts = Attempt.objects.using(using).filter(job_id__in=_recent(using), number=F("job__attempt"))
    ends = attempts.filter(traceback__contains=error).only("error_class", "traceback").readable()
    line = re.compile(rf"^(\S+\.)?{re.escape(error)}(:|$)", re.MULTILINE)
    return next((short_class(each.error_class) for each in ends if line.search(each.traceback)), None)


def of_tag(key: str, value: str, *, using: str) -> Name:
    """Look up a tag. Suggest only another spelling of its key, or of a label with the same numbers."""
    typed = f"{key}={value}" if key else value
    if tagged(key, value, limit=1, using=using):
        return Name(typed, True)
    recent = listed.recent_tags(Job.objects.using(using))
    if not key:
        labels = {label for its, label in recent if not its and _numbers(label) == _numbers(value)}
        return exact_name(value, labels)
    keys = {its for its, _ in recent if its}
    near = exact_name(key, keys).nearest
    exists = near and tagged(near, value, limit=1, using=using)
    return Name(typed, False, f"{near}={value}" if exists else None)


def _numbers(text: str) -> list[str]:
    return re.findall(r"\d+", text)


def of_lane(typed: str, *, using: str) -> Name:
    """Look up a lane or a limit.

    A suggestion has the same tenant, except for its letter case or a prefix such as "shop:".
    """
    jobs = Job.objects.using(using).filter(pk__in=_recent(using)).only("lane").readable()
    lanes = {lane for lane in jobs.values_list("lane", flat=True) if lane}
    names = {*map(limit_of, lanes), *limits.rules(using=using).values_list("pk", flat=True)[: listed.RECENT]}
    limit, tenant = exact_name(limit_of(typed), names), tenant_of(typed)
    if not tenant:
        return limit._replace(text=typed)
    if (name := limit.text if limit.known else limit.nearest) is None:
        return Name(typed, False)
    if (lane := lane_of(name, tenant)) in lanes or tenants.is_seen(name, tenant, using=using):
        return Name(typed, True) if limit.known else Name(typed, False, lane)
    others = {
        *(tenant_of(each) for each in lanes if limit_of(each) == name),
        *tenants.some(name, using=using),
    }
    same = (
        each for each in sorted(others) if f":{each}".casefold().endswith(f":{cleaned(tenant)}".casefold())
    )
    return Name(typed, False, next((lane_of(name, each) for each in same), None))


def _recent(using: str) -> list[UUID]:
    """Return the newest jobs, and the newest dead letters, which may be far older."""
    jobs = Job.objects.using(using).only("pk").readable()
    dead = jobs.filter(state=JobState.DEAD_LETTERED.value).order_by(
        by_instant("finished_at", descending=True)
    )
    parts = (jobs.order_by("-pk"), dead)
    return [pk for part in parts for pk in part.values_list("pk", flat=True)[: listed.RECENT]]
