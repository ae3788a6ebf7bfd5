"""Names what differs between two versions of a stored schedule, for the audit log and the admin's forms."""

from typing import Any

from django_backwave.core.text.jsontext import decode_json
from django_backwave.features.schedules.crontab import readable_rule
from django_backwave.features.schedules.decide import ScheduleRow


def definition_parts(row: ScheduleRow) -> dict[str, Any]:
    """Return the parts of a stored schedule's definition by name. The arguments are as they are stored."""
    try:
        call = decode_json(row.call or "")
        arguments, occurrence = [call["args"], call["kwargs"]], call["occurrence"]
    except LookupError, TypeError, ValueError, RecursionError:  # the row was damaged by hand
        arguments, occurrence = [row.call], None
    return {
        "job": row.job_name,
        "time": readable_rule(row.rule),
        "arguments": arguments,
        "occurrence": occurrence,
        "overlap": row.overlap,
        "catch_up": row.catch_up,
    }


def describe_changes(before: ScheduleRow, after: ScheduleRow) -> str:
    """Return the changed parts with their old and new values.

    The arguments' values are left out, because reading the audit log doesn't take ``view_payload``.
    """
    old, new = definition_parts(before), definition_parts(after)
    return "; ".join(
        name if name == "arguments" else f"{name} {old[name]} → {new[name]}"
        for name in new
        if ascii(old[name]) != ascii(new[name])  # == would take 1 and true for the same argument
    )
