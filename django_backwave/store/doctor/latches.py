"""Checks the jobs that wait for other jobs."""

from collections.abc import Iterator
from datetime import datetime
from typing import Any

from django.db.models import Q

from django_backwave.core.latches import concerned
from django_backwave.core.states import TERMINAL
from django_backwave.models import Job
from django_backwave.store.database import clock
from django_backwave.store.doctor.results import Limits, Result, Severity, counted, listed
from django_backwave.store.latches import rows
from django_backwave.store.reads.latches import held_by_failures

_FINDINGS = {
    "stranded-children": (
        Severity.ERROR,
        "waiting for nothing, or for a job that is gone",
        "An older release has pruned the parent, or somebody has deleted rows. Use Run now, or cancel.",
    ),
    "untold-children": (
        Severity.WARNING,
        "waiting for a job that ended over a minute ago",
        "Start a worker of this release, and look for a transaction that locks them.",
    ),
    "held-children": (
        Severity.WARNING,
        "waiting for a job that has failed",
        "Requeue the failed job, or cancel them. backwave_why names it.",
    ),
}

CHECKS = tuple(_FINDINGS)


def check_waiting(limits: Limits, *, using: str, now: datetime | None) -> Iterator[Result]:
    """Report waiting jobs that will not start by themselves."""
    waiting = Job.objects.using(using).filter(rows.AFTER_OTHERS)
    ids = list(waiting.order_by("queue").values_list("pk", flat=True)[: limits.rows])
    if not ids:
        return
    long_ago = clock.after(clock.read(using, now), -limits.unswept)
    shut = rows.shut(using).alias(
        state=rows.column_of("parent_id"), end=rows.column_of("parent_id", "finished_at")
    )
    due = Q()
    for state in sorted(TERMINAL):
        due |= Q(state=state.value, if_failed__in=concerned(state))
    # Each in one statement with the job's state, because a worker may be telling it just now.
    sample: Any = waiting.filter(pk__in=ids).alias(
        shut=rows.any_of(shut, "child_id"),
        lost=rows.any_of(shut.filter(state=None, fresh=None), "child_id"),
        untold=rows.any_of(shut.filter(due, end__lt=long_ago), "child_id"),
    )
    found = {
        "stranded-children": sample.filter(Q(shut=None) | Q(lost__isnull=False)),
        "untold-children": sample.filter(untold__isnull=False, due_at__lt=long_ago),
        "held-children": held_by_failures(using=using),
    }
    for check, (severity, what, remedy) in _FINDINGS.items():
        if jobs := sorted(map(str, found[check].values_list("pk", flat=True)[: limits.rows + 1])):
            text = f"{counted(len(jobs), 'job', most=limits.rows)} {what}: {listed(jobs)}."
            yield Result(check=check, severity=severity, text=text, remedy=remedy)
