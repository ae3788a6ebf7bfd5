"""Checks the lanes in which jobs wait under a limit."""

from collections.abc import Iterator
from datetime import datetime

from django_backwave.monitoring.doctor.results import CheckLimits, CheckResult, Severity, format_count
from django_backwave.monitoring.reads.waits import limits as reads
from django_backwave.store.database import clock
from django_backwave.why_messages import join_first_names


def check_exceeded_limits(limits: CheckLimits, *, using: str, now: datetime | None) -> Iterator[CheckResult]:
    """Report the limits that have more running jobs than they now allow.

    Only the limits of the lanes with the most waiting jobs are checked.
    """
    lanes = reads.waiting_lanes(using=using)[: limits.rows]
    found = reads.limit_states_for_lanes(lanes, clock.read(using, now), using=using)
    gates = [gate for lane_gates in found for gate in lane_gates.values() if gate]
    if full := sorted({gate.row.key for gate in gates if gate.held > (gate.numbers.at_once or gate.held)}):
        text = (
            f"{format_count(len(full), 'limit')} with more running than is allowed now: "
            f"{join_first_names(full)}."
        )
        yield CheckResult(check="full-lanes", severity=Severity.NOTE, text=text)
