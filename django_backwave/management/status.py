"""Collects the data that ``backwave_status`` shows, in the structure of its JSON output."""

from dataclasses import asdict
from typing import Any

from django_backwave.amqp import reads as messages
from django_backwave.base.durations import seconds_between
from django_backwave.base.timestamps import to_utc
from django_backwave.core import bridge
from django_backwave.core.states import GIVEN_UP
from django_backwave.features.schedules.crontab import readable_rule
from django_backwave.features.schedules.reads import Status
from django_backwave.models import Worker
from django_backwave.monitoring import rules
from django_backwave.monitoring.findings import monitored_schedules
from django_backwave.monitoring.reads.metrics import Metrics
from django_backwave.monitoring.reads.waits import limits

#: The maximum number of lanes that the status lists. Those with the most waiting jobs come first.
MAX_LANES = 20


def collect_status(metrics: Metrics) -> dict[str, Any]:
    """Return the status without warnings and problems. Succeeded and cancelled jobs are not counted."""
    using, at = metrics.using, metrics.at
    queues = [_queue_status(queue, metrics) for queue in sorted(metrics.queues(()))]
    dead_counted = not any(counts.more for counts in metrics.dead.values())
    any_dead = any(metrics.dead_count(queue, state) for queue in bridge.QUEUES for state in GIVEN_UP)
    lanes = limits.waiting_lanes(using=using)[:MAX_LANES] if metrics.queues_with_lanes else []
    return {
        "at": at,
        "queues": [each for each in queues if _has_jobs(each)],
        "workers": [
            _worker_status(each, metrics) for each in sorted(metrics.workers, key=lambda each: each.name)
        ],
        "consumers": [
            {"name": each.name, "queues": each.broker_queues, "seen_ago": _seconds_ago(each.seen_at, metrics)}
            for each in metrics.consumers
        ],
        "unserved_queues": sorted(
            str(each.queue) for each in rules.find_concerns(metrics, ("unserved", "unserved-lane"))
        ),
        "unserved_names": sorted({each.subject for each in rules.find_concerns(metrics, ["unserved-name"])}),
        "paused_queues": sorted(metrics.paused.queues),
        "paused_names": sorted(metrics.paused.names),
        "dead_counted": dead_counted,
        "lanes": [asdict(each) for each in limits.lane_statuses(lanes, at, using=using)],
        "lane_waits": [asdict(each) for each in metrics.lane_waits],
        "messages": asdict(messages.status(metrics.workers, at, any_dead=any_dead, using=using)),
        "schedules": [_schedule_status(each) for each in monitored_schedules(metrics)],
    }


def _queue_status(queue: str, metrics: Metrics) -> dict[str, Any]:
    backlog = metrics.backlog(queue)
    counts = {"ready": backlog.due + backlog.later, "due": backlog.due}
    dead = {state.name.lower(): metrics.dead_count(queue, state) for state in sorted(GIVEN_UP)}
    return {
        "queue": queue,
        **{name: number.value for name, number in counts.items()},
        "oldest_due_age": metrics.due_ages_with_paused.get(queue),
        "running": metrics.running[queue],
        "waiting": (backlog.limited + backlog.after).value,
        "held": backlog.held.value,
        # Report an incomplete count as None, because it could show 0 for a queue that has thousands.
        **{name: None if number.more else number.value for name, number in dead.items()},
        "at_least": [name for name, number in counts.items() if number.more],
    }


def _has_jobs(queue: dict[str, Any]) -> bool:
    return any(queue[name] for name in ("ready", "running", "waiting", "dead_lettered", "quarantined"))


def _worker_status(worker: Worker, metrics: Metrics) -> dict[str, Any]:
    return {
        "name": worker.name,
        "queues": worker.queues,
        "excluded_queues": worker.excluded_queues or [],
        "names": worker.names,
        "concurrency": worker.concurrency,
        "seen_ago": _seconds_ago(worker.seen_at, metrics),
    }


def _seconds_ago(timestamp: Any, metrics: Metrics) -> float:
    return max(0.0, seconds_between(timestamp, metrics.at))


def _schedule_status(status: Status) -> dict[str, Any]:
    row, rule = status.row, status.rule
    return {
        "name": row.name,
        "source": "stored" if row.is_stored else "code",
        "rule": readable_rule(row.effective_rule),
        "start": rule and rule.start,
        "end": rule and rule.end,
        "overridden": row.override is not None,
        "last_at": status.last_at,
        "next_at": next(map(to_utc, status.upcoming(1)), None),
        "job_id": row.job_id,
        "condition": status.condition,
        "late_by": status.late_by,
        "blocked_for": status.blocked_for,
    }
