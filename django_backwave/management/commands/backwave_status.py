"""``manage.py backwave_status``: shows queues, workers and unserved work, for people and for alerting."""

from collections.abc import Iterator
from functools import partial
from itertools import chain, islice
from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_backwave import conf
from django_backwave.alerts.poll import poll_alerts
from django_backwave.amqp.reads import StuckSequence, stuck_sequence_reason
from django_backwave.base.durations import format_duration
from django_backwave.core.tally import DIFFERENT
from django_backwave.core.text.user_input import without_comma_lists
from django_backwave.features.schedules.reads import MAX_LISTED_SCHEDULES
from django_backwave.management.arguments import int_parser, seconds_parser
from django_backwave.management.base import ExitCodeCommand
from django_backwave.management.database_check import other_databases, require_usable_database
from django_backwave.management.formatting import format_table, format_time
from django_backwave.management.sharding import ShardedCommand
from django_backwave.management.status import collect_status
from django_backwave.models.readable import skipping_unreadable
from django_backwave.monitoring import rules
from django_backwave.monitoring.findings import Concern, why_command_hint
from django_backwave.monitoring.reads.metrics import Metrics, ReadBounds
from django_backwave.store.reads.pauses import MAX_ITEMS_LISTED
from django_backwave.store.reads.queues import MAX_COUNT
from django_backwave.why_messages import build_reason, quote_if_unprintable

#: A row limit so high that counting never stops early.
UNBOUNDED = 10**15

#: The rules whose findings are printed as warnings even if no threshold option is given. The rules for dead
#: letters and for having no worker are left out, because the printed tables already show both.
_WARNING_RULES = [name for name in rules.MONITORED_RULES if name not in ("given-up", "no-worker")]


_COLUMNS = ("queue", "ready", "due", "oldest_due_age", "running", "waiting", "dead_lettered", "quarantined")


class Command(ExitCodeCommand, ShardedCommand):
    """Prints the overview, and exits with 1 if a given threshold is exceeded."""

    help = "Show queues, workers, schedules and what nobody serves. Exits with 1 if a threshold is exceeded."

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options; all durations are seconds."""
        add = parser.add_argument
        add("--json", action="store_true", help="Print one JSON object.")
        add("--exact", action="store_true", help=f"Count all jobs. Default: stop at {MAX_COUNT:,}.")
        add("--alert", action="store_true", help='Print nothing, and report changes to BACKWAVE["ALERT"].')
        super().add_arguments(parser)
        add(
            "--max-due-age",
            type=seconds_parser(0),
            metavar="S",
            help="Exit with 1 if a job, a message or a schedule has waited for longer.",
        )
        add(
            "--max-due",
            type=int_parser(0, 10**12),
            metavar="N",
            help="Exit with 1 if a queue has more jobs due.",
        )
        add(
            "--max-dead",
            type=int_parser(0, 10**12),
            metavar="N",
            help="Exit with 1 if a queue has more dead letters, or more jobs that wait for such.",
        )
        add(
            "--max-paused",
            type=seconds_parser(0),
            metavar="S",
            help="Exit with 1 if something is paused for longer.",
        )
        add(
            "--max-running",
            type=seconds_parser(0),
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
        elif rules.thresholds_from_options(options) or any(
            map(options.get, ("json", "exact", "database", "shards"))
        ):
            raise CommandError("--alert takes no other option: it judges all databases as the overview does.")
        elif not conf.value("ALERT"):
            raise CommandError(
                '--alert needs BACKWAVE["ALERT"], such as "django_backwave.alerts.mail_admins".'
            )
        elif not poll_alerts():
            raise CommandError("The alert has failed; see action=alert_failed in the log.")

    @skipping_unreadable()
    def run(self, **options: Any) -> tuple[int, dict[str, Any]]:
        """Read one database's status, and compare it with the thresholds."""
        thresholds, bounds = rules.thresholds_from_options(options), _row_limits_from_options(options)
        metrics = Metrics(require_usable_database(options["database"]), bounds, is_main=True)
        found, (exceeded, others) = collect_status(metrics), _find_problems_and_warnings(metrics, thresholds)
        problems, warnings = _concern_texts(exceeded, others)
        # Dead letters cause no warning, so the ``backwave_why`` hint adds an example of them separately.
        why_hints = [(metrics, partial(_format_why_command_hint, metrics, [*exceeded, *others]))]
        for using in other_databases(options["database"]):
            other, unreachable = Metrics(using, bounds), ["The database does not answer."]
            verdicts = other.read(partial(_find_problems_and_warnings, other, thresholds))
            other_texts = verdicts and _concern_texts(*verdicts)
            if verdicts and any(verdicts):
                why_hints.append((other, partial(why_command_hint, chain(*verdicts), using)))
            if other_texts is None and not other.lacks_tables:
                other_texts = (unreachable, []) if thresholds else ([], unreachable)
            for collected, texts in zip((problems, warnings), other_texts or (), strict=False):
                collected += (f"{using}: {text}" for text in texts)
        if options["shards"]:  # name the shard in each problem, because its heading goes only to stdout
            problems = [f"{metrics.using}: {text}" for text in problems]
        if not options["json"]:
            hints = (source.read(hint) for source, hint in why_hints)
            self._print_status(found, warnings, problems, hints, is_one_database=bool(options["database"]))
        return int(bool(problems)), found | {"warnings": warnings, "problems": problems}

    def _print_status(
        self,
        status: dict[str, Any],
        warnings: list[str],
        problems: list[str],
        hints: Iterator[str | None],
        *,
        is_one_database: bool,
    ) -> None:
        if conf.shards() and not is_one_database:
            self.inform(f"The tables are of {conf.jobs_database()!r}; --shard all shows every shard.")
        if self.verbosity:
            self._print_tables(status)
        for text in warnings:
            self.report(self.style.WARNING(text))
        for problem in problems:
            self.stderr.write(self.style.ERROR(problem))
        if self.verbosity or warnings or problems:
            for text in filter(None, hints):
                self.stdout.write(text)

    def _print_tables(self, status: dict[str, Any]) -> None:
        rows = [[_format_cell(queue, column) for column in _COLUMNS] for queue in status["queues"]]
        empty = "No jobs." if status["dead_counted"] else "No unfinished jobs."
        self.stdout.write(format_table([column.replace("_", " ") for column in _COLUMNS], rows, empty))
        if not status["dead_counted"]:
            self.stdout.write(
                f"More than {MAX_COUNT:,} jobs are dead letters. Use --exact to count them by queue."
            )
        self.stdout.write("")
        rows = [
            [
                worker["name"],
                _format_served_queues(worker),
                str(worker["concurrency"]),
                f"{worker['seen_ago']:.0f} s ago",
            ]
            for worker in status["workers"]
        ]
        self.stdout.write(
            format_table(["worker", "queues", "concurrency", "seen"], rows, build_reason("no-worker").text)
        )
        parts = (
            _format_consumer_table(status["consumers"]),
            _format_lane_table(status["lanes"]),
            "\n".join(_format_message_status(status["messages"])),
            _format_schedule_table(status["schedules"]),
        )
        for part in filter(None, parts):
            self.stdout.write(f"\n{part}")


def _row_limits_from_options(options: dict[str, Any]) -> ReadBounds:
    """Return the maximum number of rows that each count may read.

    A limit is raised or removed where stopping early could hide an exceeded threshold. For ``--json``, dead
    letters are counted without a limit, so that every queue gets a number.
    """
    most = UNBOUNDED if options["exact"] else max(MAX_COUNT, (options["max_due"] or 0) + 1)
    dead = UNBOUNDED if options["json"] or options["max_dead"] is not None else most
    names = UNBOUNDED if options["require_served"] or options["exact"] else MAX_COUNT
    return ReadBounds(due=most, later=most, waiting=UNBOUNDED, dead=dead, names=names)


def _find_problems_and_warnings(
    metrics: Metrics, thresholds: rules.Thresholds
) -> tuple[list[Concern], list[Concern]]:
    """Return two lists: the concerns that exceed a threshold, and the other concerns that deserve a warning.

    Jobs that are paused or due later also count towards the thresholds here.
    """
    found = list(
        rules.find_concerns(
            metrics, dict.fromkeys([*rules.rules_with_threshold(thresholds), *_WARNING_RULES])
        )
    )
    problems = list(rules.concerns_above_threshold(found, thresholds, excuse=False))
    problem_ids = {id(each) for each in problems}
    others = [each for each in found if id(each) not in problem_ids and _is_warning(each)]
    return _one_late_concern_per_queue(problems), others


def _format_why_command_hint(metrics: Metrics, shown: list[Concern]) -> str:
    """Return the ``backwave_why`` hint, preceded by a line for each queue's dead letters not yet shown."""
    texts = {each.text for each in shown}
    unexplained = (each for each in rules.find_concerns(metrics, ["given-up"]) if each.text not in texts)
    dead = list(islice(unexplained, max(0, MAX_ITEMS_LISTED - len(shown))))
    return "\n".join([*(each.text for each in dead), why_command_hint([*shown, *dead])])


def _concern_texts(problems: list[Concern], warnings: list[Concern]) -> tuple[list[str], list[str]]:
    return _deduplicate(each.problem for each in problems), _deduplicate(each.text for each in warnings)


def _is_warning(concern: Concern) -> bool:
    """Whether to print a concern as a warning. Pauses and missing workers qualify however recent they are."""
    return concern.rule in _WARNING_RULES and (
        concern.word == "unserved" or rules.needs_attention(concern, {"max_paused": rules.ALWAYS_EXCEEDED})
    )


def _one_late_concern_per_queue(concerns: list[Concern]) -> list[Concern]:
    """Keep one "late" concern per queue: the one about its oldest job, even if that job is paused."""
    older = {each.queue for each in concerns if each.rule == "late" and each.excused}
    return [each for each in concerns if each.rule != "late" or each.excused or each.queue not in older]


def _deduplicate(texts: Iterator[str]) -> list[str]:
    return list(dict.fromkeys(texts))


def _format_message_status(messages: dict[str, Any]) -> Iterator[str]:
    if messages["oldest_age"] is not None:
        yield f"The oldest unsent message has waited for {format_duration(messages['oldest_age'])}."
    if count := messages["in_sequences"]:
        yield f"Messages in sequences: {count:,}{'+' * (count >= MAX_COUNT)}."
    if messages["link_away_for"] is not None:
        yield build_reason("link-away", seconds=messages["link_away_for"]).text
    yield from (stuck_sequence_reason(StuckSequence(**each)).text for each in messages["stuck"])
    for name, errors in messages["dead_lettered"].items():
        counts = ", ".join(f"{count:,} {quote_if_unprintable(error)}" for error, count in errors.items())
        yield f"Dead-lettered of {quote_if_unprintable(name)}: {counts}."
    for queue, copies in messages["copies"].items():
        total, different = sum(copies.values()), copies[DIFFERENT]
        yield (
            f"Duplicates skipped in {quote_if_unprintable(queue)}: {total:,}, "
            f"with different content: {different:,}."
        )


def _format_consumer_table(consumers: list[dict[str, Any]]) -> str:
    rows = [
        [
            quote_if_unprintable(each["name"]),
            ", ".join(map(quote_if_unprintable, each["queues"])) or "none",
            f"{each['seen_ago']:.0f} s ago",
        ]
        for each in consumers
    ]
    return format_table(["consumer", "broker queues", "seen"], rows, "")


def _format_schedule_table(schedules: list[dict[str, Any]]) -> str:
    rows = [
        [
            quote_if_unprintable(each["name"]),
            each["source"] + (", overridden" if each["overridden"] else ""),
            quote_if_unprintable(each["rule"]),
            *(format_time(at) if at else "-" for at in (each["last_at"], each["next_at"])),
            each["condition"],
        ]
        for each in schedules
    ]
    table = format_table(["schedule", "source", "rule", "last", "next", "condition"], rows, "")
    if sum(each["source"] == "stored" for each in schedules) >= MAX_LISTED_SCHEDULES:
        table += (
            "\nThese are the stored schedules that are in trouble or come due first. The admin lists all."
        )
    return table


def _format_lane_table(lanes: list[dict[str, Any]]) -> str:
    rows = [
        [
            quote_if_unprintable(each["lane"]),
            quote_if_unprintable(each["queue"]),
            str(each["waiting"]),
            quote_if_unprintable(each["limit"] or "-"),
            "-" if each["at_once"] is None else f"{each['running']} of {each['at_once']}",
            f"{each['starts']} in {format_duration(each['per'])}" if each["starts"] else "-",
            format_time(each["closed_until"]) if each["closed_until"] else "-",
        ]
        for each in lanes
    ]
    return format_table(["lane", "queue", "waiting", "limit", "running", "rate", "closed until"], rows, "")


def _format_served_queues(worker: dict[str, Any]) -> str:
    if worker["excluded_queues"]:
        return f"all except {', '.join(without_comma_lists(worker['excluded_queues']))}"
    return "all" if worker["queues"] is None else ", ".join(without_comma_lists(worker["queues"]))


def _format_cell(queue: dict[str, Any], column: str) -> str:
    value = queue[column]
    if column in queue["at_least"]:
        return f"{value}+"
    if isinstance(value, float):
        return f"{value:.1f} s"
    if value is None:
        return "-" if column == "oldest_due_age" else "?"
    return quote_if_unprintable(str(value))
