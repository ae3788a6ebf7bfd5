"""``manage.py backwave_doctor``: checks the package's invariants in a database, without writing."""

from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_backwave.client import discovery, registry
from django_backwave.management.arguments import float_parser, int_parser, seconds_parser
from django_backwave.management.base import ExitCodeCommand
from django_backwave.management.database_check import other_databases, require_usable_database
from django_backwave.management.sharding import ShardedCommand, resolve_shard_aliases
from django_backwave.monitoring.doctor import CheckLimits, CheckResult, Severity
from django_backwave.monitoring.doctor.bridge_checks import check_rabbitmq_and_outboxes
from django_backwave.monitoring.doctor.diagnosis import run_all_checks

#: The exit codes that monitoring plugins such as Nagios's use: 1 for a warning, 2 for an error, 3 if unknown.
EXIT_CODES = {Severity.WARNING: 1, Severity.ERROR: 2}
EXIT_UNKNOWN = 3

_DEFAULT_LIMITS = CheckLimits()


class Command(ExitCodeCommand, ShardedCommand):
    """Prints the results of the checks, and exits with 0, 1 (warnings), 2 (errors) or 3 (unknown)."""

    help = "Check the invariants of the jobs' database. Reads only. Exits with 1 for warnings, 2 for errors."
    database_error_exit_code = EXIT_UNKNOWN

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options; all durations are seconds."""
        add = parser.add_argument
        add("--json", action="store_true", help="Print one JSON object with every check.")
        super().add_arguments(parser)
        add(
            "--rows",
            type=int_parser(1, 1_000_000),
            default=_DEFAULT_LIMITS.rows,
            metavar="N",
            help="How many jobs of each state to check. Default: %(default)s.",
        )
        add(
            "--timeout",
            type=float_parser(0.01, 3600, "seconds"),
            default=_DEFAULT_LIMITS.timeout,
            metavar="S",
            help="The longest time for one statement. Default: %(default)s.",
        )
        add(
            "--max-due-age",
            type=seconds_parser(0),
            metavar="S",
            help="Warn if a job has been due for longer. Default: as THRESHOLDS says.",
        )
        add(
            "--max-dead",
            type=int_parser(0, 10**12),
            default=_DEFAULT_LIMITS.dead,
            metavar="N",
            help="Warn if a queue has more dead letters, or jobs that wait for such. Default: 0.",
        )
        add(
            "--max-paused",
            type=seconds_parser(0),
            metavar="S",
            help="Warn if something has been paused for longer. Default: as THRESHOLDS says.",
        )
        add(
            "--max-running",
            type=seconds_parser(0),
            metavar="S",
            help="Warn if a job has run for longer without a timeout or progress. "
            "Default: as THRESHOLDS says.",
        )
        add(
            "--max-transaction-age",
            type=seconds_parser(0),
            default=_DEFAULT_LIMITS.transaction_age,
            metavar="S",
            help="Warn if a transaction has been open for longer. Default: %(default)s.",
        )

    def run(self, **options: Any) -> tuple[int, dict[str, Any]]:
        """Examine one database."""
        try:
            using = require_usable_database(options["database"])
        except CommandError as error:
            raise CommandError(str(error), returncode=EXIT_UNKNOWN) from error
        limits = CheckLimits(
            rows=options["rows"],
            timeout=options["timeout"],
            due_age=options["max_due_age"],
            dead=options["max_dead"],
            pause_age=options["max_paused"],
            running=options["max_running"],
            transaction_age=options["max_transaction_age"],
        )
        others = other_databases(options["database"])
        results = run_all_checks(known=_known_job_names(), limits=limits, using=using, others=others)
        # Run the RabbitMQ and outbox checks only for the first shard, because they cover all databases.
        if not options["shards"] or using == resolve_shard_aliases(options["shards"])[0]:
            results += check_rabbitmq_and_outboxes(limits)
        code = max(EXIT_CODES.get(result.severity, 0) for result in results)
        if not options["json"]:
            self._print_results(results, options["verbosity"])
        return code, {"exit_code": code, "checks": [asdict(result) for result in results]}

    def _print_results(self, results: list[CheckResult], verbosity: int) -> None:
        styles = {Severity.ERROR: self.style.ERROR, Severity.WARNING: self.style.WARNING}
        for result in results:
            # Show notes and results with a remedy by default. So an unavailable check is shown only if the
            # user can fix it by granting a privilege.
            is_remark = result.severity is Severity.NOTE or bool(result.remedy)
            if result.severity in styles or verbosity > (0 if is_remark else 1):
                line = f"{result.severity}: {result.check}: {result.text} {result.remedy}".strip()
                self.report(styles.get(result.severity, str)(line))
        if verbosity == 1:
            self.stdout.write(_summary_line(results))


def _known_job_names() -> list[str] | None:
    try:
        discovery.discover_once()
    except ImportError:
        return None
    return registry.served_names()


def _summary_line(results: list[CheckResult]) -> str:
    severities = [result.severity for result in results]
    unavailable = [result.check for result in results if result.severity is Severity.UNAVAILABLE]
    errors, warnings = severities.count(Severity.ERROR), severities.count(Severity.WARNING)
    totals = f"{len(severities)} checks: {errors} errors, {warnings} warnings"
    return f"{totals}; not available here: {', '.join(unavailable)}." if unavailable else f"{totals}."
