"""``manage.py backwave_status``: shows queues, workers and unserved work, for people and for alerting."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_backwave import conf
from django_backwave.alerts.poll import look
from django_backwave.amqp.reads import Stuck, stuck_reason
from django_backwave.base.durations import duration
from django_backwave.base.why_messages import reason, visible
from django_backwave.core.tally import DIFFERENT
from django_backwave.core.user_input import without_lists
from django_backwave.features.schedules.reads import MOST_STORED
from django_backwave.management.arguments import seconds, whole
from django_backwave.management.database_check import other_databases, usable_database
from django_backwave.management.exit_codes import AnsweringCommand
from django_backwave.management.sharding import ShardedCommand
from django_backwave.management.status import numbers
from django_backwave.models.readable import skipping
from django_backwave.monitoring import rules
from django_backwave.monitoring.findings import Concern, ask_why
from django_backwave.monitoring.reads.metrics import Bounds, Figures
from django_backwave.store.reads.pauses import MOST_NAMED
from django_backwave.store.reads.queues import MOST

#: A bound that no count reaches.
ALL = 10**15

#: The rules that warn without any option. The tables already show dead letters and the lack of workers.
_WARNED = [name for name in rules.WATCHED if name not in ("given-up", "no-worker")]


_COLUMNS = ("queue", "ready", "due", "oldest_due_age", "running", "waiting", "dead_lettered", "quarantined")


class Command(AnsweringCommand, ShardedCommand):
    """Prints the overview, and exits with 1 if a given threshold is exceeded."""

    help = "Show queues, workers, schedules and what nobody serves. Exits with 1 if a threshold is exceeded."

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options; all durations are seconds."""
        add = parser.add_argument
        add("--json", action="store_true", help="Print one JSON object.")
        add("--exact", action="store_true", help=f"Count all jobs. Default: stop at {MOST:,}.")
        add("--alert", action="store_true", help='Print nothing, and report changes to BACKWAVE["ALERT"].')
        super().add_arguments(parser)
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
            help="Exit with 1 if a queue has more dead letters, or more jobs that wait for such.",
        )
        add(
            "--max-paused",
            type=seconds(0),
            metavar="S",
            help="Exit with 1 if something is paused for longer.",
        )
        add(
            "--max-running",
            type=seconds(0),
            metavar="S",
            help="Exit with 1 if a job has run for longer without a timeout or progress.",
        )
        add(
            "--require-served",
            action="store_true",
            help="Exit with 1 if nobody serves a schedule, a broker queue, or a queue or name with jobs.",
        )

    def handle(self, **options: Any) -> None:
        """Print the status, or send alerts. ``--alert`` prints nothing, because cron would mail it."""
        if not options["alert"]:
            super().handle(**options)
        elif rules.thresholds_of(options) or any(map(options.get, ("json", "exact", "database", "shards"))):
            raise CommandError("--alert takes no other option: it judges all databases as the overview does.")
        elif not conf.value("ALERT"):
            raise CommandError(
                '--alert needs BACKWAVE["ALERT"], such as "django_backwave.alerts.mail_admins".'
            )
        elif not look():
            raise CommandError("The alert has failed; see action=alert_failed in the log.")

    @skipping()
    def run(self, **options: Any) -> tuple[int, dict[str, Any]]:
        """Read one database's status, and compare it with the thresholds."""
        thresholds, bounds = rules.thresholds_of(options), _bounds(options)
        metrics = Figures(usable_database(options["database"]), bounds, is_main=True)
        found, (beyond, others) = numbers(metrics), _verdicts(metrics, thresholds)
        problems, warnings = _texts(beyond, others)
        # The table counts dead letters without a warning, so always name one of them in the hint.
        why_hints = [(metrics, partial(_ask_also_about_dead_letters, metrics, [*beyond, *others]))]
        for using in other_databases(options["database"]):
            other, unreachable = Figures(using, bounds), ["The database does not answer."]
            verdicts = other.read(partial(_verdicts, other, thresholds))
            other_texts = verdicts and _texts(*verdicts)
            if verdicts and any(verdicts):
                why_hints.append((other, partial(ask_why, chain(*verdicts), using)))
            if other_texts is None and not other.absent:
                other_texts = (unreachable, []) if thresholds else ([], unreachable)
            for collected, texts in zip((problems, warnings), other_texts or (), strict=False):
                collected += (f"{using}: {text}" for text in texts)
        if options["shards"]:  # problems go to standard error, which lacks the shard's heading
            problems = [f"{metrics.using}: {text}" for text in problems]
        if not options["json"]:
            self._name_shard(options["database"])
            self._show(found, warnings, problems)
            for text in filter(None, (source.read(hint) for source, hint in why_hints)):
                self.stdout.write(text)
        return int(bool(problems)), found | {"warnings": warnings, "problems": problems}

    def _name_shard(self, given: str | None) -> None:
        if conf.shards() and not given:
            self.stdout.write(f"The tables are of {conf.jobs_database()!r}; --shard all shows every shard.")

    def _show(self, found: dict[str, Any], warnings: list[str], problems: list[str]) -> None:
        rows = [[_cell(queue, column) for column in _COLUMNS] for queue in found["queues"]]
        empty = "No jobs." if found["dead_counted"] else "No unfinished jobs."
        self.stdout.write(_table([column.replace("_", " ") for column in _COLUMNS], rows, empty))
        if not found["dead_counted"]:
            self.stdout.write(
                f"More than {MOST:,} jobs are dead letters. Use --exact to count them by queue."
            )
        self.stdout.write("")
        rows = [
            [worker["name"], _served(worker), str(worker["concurrency"]), f"{worker['seen_ago']:.0f} s ago"]
            for worker in found["workers"]
        ]
        self.stdout.write(_table(["worker", "queues", "concurrency", "seen"], rows, reason("no-worker").text))
        parts = (
            _consumer_table(found["consumers"]),
            _lane_table(found["lanes"]),
            "\n".join(_message_lines(found["messages"])),
            _schedule_table(found["schedules"]),
        )
        for part in filter(None, parts):
            self.stdout.write(f"\n{part}")
        for text in warnings:
            self.stdout.write(self.style.WARNING(text))
        for problem in problems:
            self.stderr.write(self.style.ERROR(problem))


def _bounds(options: dict[str, Any]) -> Bounds:
    """Return the bounds for counting. No bound may hide an alarm, and JSON has a count for every queue."""
    most = ALL if options["exact"] else max(MOST, (options["max_due"] or 0) + 1)
    dead = ALL if options["json"] or options["max_dead"] is not None else most
    names = ALL if options["require_served"] or options["exact"] else MOST
    return Bounds(due=most, later=most, waiting=ALL, dead=dead, names=names)


def _verdicts(metrics: Figures, thresholds: rules.Thresholds) -> tuple[list[Concern], list[Concern]]:
    """Return the concerns that exceed a threshold, and the warnings. Paused and later jobs count too."""
    found = list(rules.found(metrics, dict.fromkeys([*rules.asked(thresholds), *_WARNED])))
    problems = list(rules.beyond(found, thresholds, excuse=False))
    problem_ids = {id(each) for each in problems}
    others = [each for each in found if id(each) not in problem_ids and _is_warning(each)]
    return _worst(problems), others


def _ask_also_about_dead_letters(metrics: Figures, shown: list[Concern]) -> str:
    """Return the ``backwave_why`` hint, preceded by a line for each queue's dead letters not yet shown."""
    texts = {each.text for each in shown}
    unexplained = (each for each in rules.found(metrics, ["given-up"]) if each.text not in texts)
    dead = list(islice(unexplained, max(0, MOST_NAMED - len(shown))))
    return "\n".join([*(each.text for each in dead), ask_why([*shown, *dead])])


def _texts(problems: list[Concern], others: list[Concern]) -> tuple[list[str], list[str]]:
    return _once(each.problem for each in problems), _once(each.text for each in others)


def _is_warning(concern: Concern) -> bool:
    """Whether to warn of a concern. The status warns of a pause or a missing worker without any delay."""
    return concern.rule in _WARNED and (
        concern.word == "unserved" or rules.needs_attention(concern, {"max_paused": rules.ANY})
    )


def _worst(concerns: list[Concern]) -> list[Concern]:
    """Drop the concern about a queue's oldest job if the queue has an even older paused job."""
    older = {each.queue for each in concerns if each.rule == "late" and each.excused}
    return [each for each in concerns if each.rule != "late" or each.excused or each.queue not in older]


def _once(texts: Iterator[str]) -> list[str]:
    return list(dict.fromkeys(texts))


def _message_lines(found: dict[str, Any]) -> Iterator[str]:
    if found["oldest_age"] is not None:
        yield f"The oldest unsent message has waited for {duration(found['oldest_age'])}."
    if count := found["in_sequences"]:
        yield f"Messages in sequences: {count:,}{'+' * (count >= MOST)}."
    if found["link_away_for"] is not None:
        yield reason("link-away", seconds=found["link_away_for"]).text
    yield from (stuck_reason(Stuck(**each)).text for each in found["stuck"])
    for name, errors in found["dead_lettered"].items():
        counts = ", ".join(f"{count:,} {visible(error)}" for error, count in errors.items())
        yield f"Dead-lettered of {visible(name)}: {counts}."
    for queue, copies in found["copies"].items():
        total, different = sum(copies.values()), copies[DIFFERENT]
        yield f"Duplicates skipped in {visible(queue)}: {total:,}, with different content: {different:,}."


def _consumer_table(consumers: list[dict[str, Any]]) -> str:
    rows = [
        [
            visible(each["name"]),
            ", ".join(map(visible, each["queues"])) or "none",
            f"{each['seen_ago']:.0f} s ago",
        ]
        for each in consumers
    ]
    return _table(["consumer", "broker queues", "seen"], rows, "")


def _schedule_table(schedules: list[dict[str, Any]]) -> str:
    rows = [
        [
            visible(each["name"]),
            each["source"] + (", overridden" if each["overridden"] else ""),
            visible(each["rule"]),
            *(f"{at:%Y-%m-%d %H:%M:%S}" if at else "-" for at in (each["last_at"], each["next_at"])),
            each["condition"],
        ]
        for each in schedules
    ]
    table = _table(["schedule", "source", "rule", "last (UTC)", "next (UTC)", "condition"], rows, "")
    if sum(each["source"] == "stored" for each in schedules) >= MOST_STORED:
        table += (
            "\nThese are the stored schedules that are in trouble or come due first. The admin lists all."
        )
    return table


def _lane_table(lanes: list[dict[str, Any]]) -> str:
    rows = [
        [
            visible(each["lane"].removesuffix("/")),
            visible(each["queue"]),
            str(each["waiting"]),
            visible(each["limit"] or "-"),
            "-" if each["at_once"] is None else f"{each['running']} of {each['at_once']}",
            f"{each['starts']} in {duration(each['per'])}" if each["starts"] else "-",
            f"{each['closed_until']:%Y-%m-%d %H:%M:%S}" if each["closed_until"] else "-",
        ]
        for each in lanes
    ]
    return _table(["lane", "queue", "waiting", "limit", "running", "rate", "closed until (UTC)"], rows, "")


def _served(worker: dict[str, Any]) -> str:
    if worker["excluded_queues"]:
        return f"all except {', '.join(without_lists(worker['excluded_queues']))}"
    return "all" if worker["queues"] is None else ", ".join(without_lists(worker["queues"]))


def _cell(queue: dict[str, Any], column: str) -> str:
    value = queue[column]
    if column in queue["at_least"]:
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
