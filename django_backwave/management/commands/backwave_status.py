"""``manage.py backwave_status``: queues, workers, and what nobody serves, for people and for alarms."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandParser

from django_backwave.client.declarations import declared_rules
from django_backwave.core.tally import DIFFERENT
from django_backwave.core.typed import without_lists
from django_backwave.durations import duration
from django_backwave.instants import to_utc
from django_backwave.management.answering import AnsweringCommand
from django_backwave.management.arguments import seconds, whole
from django_backwave.management.database import usable_database
from django_backwave.monitoring.attention import LATE
from django_backwave.monitoring.health import exceeded, limit_problems, message_problems, schedule_problems
from django_backwave.reasons import reason, visible
from django_backwave.store.reads.limits import LaneStatus
from django_backwave.store.reads.messages import MessagesStatus, stuck_reason
from django_backwave.store.reads.queues import MOST
from django_backwave.store.reads.schedules import MOST_STORED, Status, Survey
from django_backwave.store.reads.status import Overview, QueueStatus, WorkerStatus, overview
from django_backwave.store.reads.why import all_paused

_COLUMNS = ("queue", "ready", "due", "oldest_due_age", "running", "waiting", "dead_lettered", "quarantined")


class Command(AnsweringCommand):
    """Prints the overview; ends with 1 if a threshold given is exceeded."""

    help = "Show queues, workers, schedules and what nobody serves. Exits with 1 if a threshold is exceeded."

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options; all durations are seconds."""
        add = parser.add_argument
        add("--json", action="store_true", help="Print one JSON object.")
        add("--exact", action="store_true", help=f"Count all jobs. Default: stop at {MOST:,}.")
        add("--database", metavar="ALIAS", help="Where the jobs are. Default: where they are enqueued.")
        add(
            "--max-due-age",
            type=seconds(0),
            metavar="S",
            help="Exit with 1 if a job, a message or a schedule has waited for longer.",
        )
        add("--max-due", type=whole(0, 10**12), metavar="N", help="Exit with 1 if a queue has more jobs due.")
        add(
            "--max-dead",
            type=whole(0, 10**12),
            metavar="N",
            help="Exit with 1 if a queue has more dead-lettered and quarantined jobs.",
        )
        add(
            "--require-served",
            action="store_true",
            help="Exit with 1 if no live worker serves a schedule, or a queue or job name with ready jobs.",
        )

    def handle(self, **options: Any) -> None:
        """Print, then judge."""
        using = usable_database(options["database"])
        # A bound must never hide an alarm, and programs get a number for every queue.
        found = overview(
            most=10**15 if options["exact"] else max(MOST, (options["max_due"] or 0) + 1),
            all_dead=options["json"] or options["max_dead"] is not None,
            all_names=options["require_served"],
            using=using,
        )
        schedules = Survey(declared_rules(), using=using, now=found.at).most_urgent()
        problems = [*_problems(found, options), *schedule_problems(schedules, options)]
        if options["json"]:
            content = {**asdict(found), "schedules": list(map(_schedule, schedules)), "problems": problems}
            self.stdout.write(json.dumps(content, default=str, indent=2))
        else:
            self._show(found, schedules, problems, using)
        if problems:
            raise SystemExit(1)

    def _show(self, found: Overview, schedules: list[Status], problems: list[str], using: str) -> None:
        rows = [[_cell(status, column) for column in _COLUMNS] for status in found.queues]
        empty = "No jobs." if found.dead_counted else "No unfinished jobs."
        self.stdout.write(_table([column.replace("_", " ") for column in _COLUMNS], rows, empty))
        if not found.dead_counted:
            self.stdout.write(f"More than {MOST:,} jobs were given up. Use --exact to count them by queue.")
        for status in (each for each in found.queues if each.held):
            text = f"Queue {visible(status.queue)}: jobs that wait for a failed job: {status.held:,}."
            self.stdout.write(self.style.WARNING(text))
        self.stdout.write("")
        rows = [
            [worker.name, _served(worker), str(worker.concurrency), f"{worker.seen_ago:.0f} s ago"]
            for worker in found.workers
        ]
        self.stdout.write(_table(["worker", "queues", "concurrency", "seen"], rows, reason("no-worker").text))
        for part in filter(None, (_lane_table(found.lanes), _messages(found), _schedule_table(schedules))):
            self.stdout.write(f"\n{part}")
        behind = limit_problems(found.lane_waits, {"max_due_age": LATE})
        disputes = [each.dispute() for each in schedules if each.other_times]
        for text in (
            *(each.text for each in (*all_paused(using=using), *disputes)),
            *_unserved(found),
            *behind,
        ):
            if text not in problems:
                self.stdout.write(self.style.WARNING(text))
        for problem in problems:
            self.stderr.write(self.style.ERROR(problem))


def _unserved(found: Overview) -> Iterator[str]:
    yield from (reason("queue-unserved", queue=queue).text for queue in found.unserved_queues)
    yield from (reason("name-unknown", name=name).text for name in found.unserved_names)


def _messages(found: Overview) -> str:
    return "\n".join(_message_lines(found.messages))


def _message_lines(found: MessagesStatus) -> Iterator[str]:
    if found.oldest_age is not None:
        yield f"The oldest unsent message has waited for {duration(found.oldest_age)}."
    if found.in_sequences:
        yield f"Messages in sequences: {found.in_sequences:,}{'+' * (found.in_sequences >= MOST)}."
    if found.link_away_for is not None:
        yield reason("link-away", seconds=found.link_away_for).text
    yield from (stuck_reason(each).text for each in found.stuck)
    for name, errors in found.dead_lettered.items():
        counts = ", ".join(f"{count:,} {visible(error)}" for error, count in errors.items())
        yield f"Dead-lettered of {visible(name)}: {counts}."
    for queue, copies in found.copies.items():
        total, different = sum(copies.values()), copies[DIFFERENT]
        yield f"Copies left out of {visible(queue)}: {total:,}, of which with other content: {different:,}."


def _problems(found: Overview, options: dict[str, Any]) -> Iterator[str]:
    for status in found.queues:
        age, dead = status.oldest_due_age or 0.0, (status.dead_lettered or 0) + (status.quarantined or 0)
        yield from exceeded(options, status.queue, age=age, dead=dead)
        if options["max_due"] is not None and status.due > options["max_due"]:
            yield f"Queue {status.queue}: jobs due: {status.due:,}{'+' * ('due' in status.at_least)}."
    yield from limit_problems(found.lane_waits, options)
    yield from message_problems(found.messages.oldest_age, options)
    if options["require_served"]:
        yield from _unserved(found)


def _schedule(status: Status) -> dict[str, Any]:
    row = status.row
    return {
        "name": row.name,
        "source": "stored" if row.is_stored else "code",
        "rule": row.in_force,
        "overridden": row.override is not None,
        "last_at": row.last_at,
        "next_at": next(map(to_utc, status.upcoming(1)), None),
        "job_id": row.job_id,
        "condition": status.condition,
        "late_by": status.late_by,
    }


def _schedule_table(schedules: list[Status]) -> str:
    rows = [
        [
            visible(each["name"]),
            each["source"] + ", overridden" * each["overridden"],
            visible(each["rule"]),
            *(f"{at:%Y-%m-%d %H:%M:%S}" if at else "-" for at in (each["last_at"], each["next_at"])),
            each["condition"],
        ]
        for each in map(_schedule, schedules)
    ]
    table = _table(["schedule", "source", "rule", "last (UTC)", "next (UTC)", "condition"], rows, "")
    if sum(status.row.is_stored for status in schedules) >= MOST_STORED:
        table += "\nThese are the stored schedules that fail or come due first. The admin lists all."
    return table


def _lane_table(lanes: list[LaneStatus]) -> str:
    rows = [
        [
            visible(each.lane.removesuffix("/")),
            visible(each.queue),
            str(each.waiting),
            visible(each.limit or "-"),
            "-" if each.at_once is None else f"{each.running} of {each.at_once}",
            f"{each.starts} in {duration(each.per)}" if each.starts else "-",
            f"{each.closed_until:%Y-%m-%d %H:%M:%S}" if each.closed_until else "-",
        ]
        for each in lanes
    ]
    return _table(["lane", "queue", "waiting", "limit", "running", "pace", "closed until (UTC)"], rows, "")


def _served(worker: WorkerStatus) -> str:
    if worker.excluded_queues:
        return f"all except {', '.join(without_lists(worker.excluded_queues))}"
    return "all" if worker.queues is None else ", ".join(without_lists(worker.queues))


def _cell(status: QueueStatus, column: str) -> str:
    value = getattr(status, column)
    if column in status.at_least:
        return f"{value}+"
    if isinstance(value, float):
        return f"{value:.1f} s"
    if value is None:
        return "-" if column == "oldest_due_age" else "?"
    return visible(str(value))


def _table(head: Sequence[str], rows: Sequence[Sequence[str]], empty: str) -> str:
    if not rows:
        return empty
    widths = [max(map(len, column)) for column in zip(head, *rows, strict=True)]
    lines = ("  ".join(map(str.ljust, row, widths)).rstrip() for row in (head, *rows))
    return "\n".join(lines)
