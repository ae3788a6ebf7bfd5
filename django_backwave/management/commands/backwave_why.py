"""``manage.py backwave_why``: says why a job does not run."""

import json
from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.core.serializers.json import DjangoJSONEncoder
from django.db import DatabaseError
from django.utils.connection import ConnectionDoesNotExist

from django_backwave import schedules
from django_backwave.core.text.user_input import unquote_printed_name
from django_backwave.management.base import ExitCodeCommand
from django_backwave.management.database_check import require_usable_database
from django_backwave.management.formatting import format_reasons
from django_backwave.management.public_schema import in_schema_of_jobs
from django_backwave.monitoring.why import why
from django_backwave.reasons import Answer, ScheduleAnswer
from django_backwave.why_messages import quote_if_unprintable


class Command(ExitCodeCommand):
    """Prints the reasons with their remedies."""

    help = "Say why a job does not run, and what to do. Exits with 1 if somebody has to act."

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options."""
        add = parser.add_argument
        add("id", nargs="?", metavar="ID", help="The job's id, or a log line that contains it.")
        add(
            "--schedule",
            type=unquote_printed_name,
            metavar="NAME",
            help="Ask about a schedule instead of a job.",
        )
        add("--json", action="store_true", help="Print one JSON object.")
        add("--database", metavar="ALIAS", help="Where the jobs are. Default: where they are enqueued.")

    def handle(self, **options: Any) -> None:
        """Find the reasons for a job or a schedule, and print them."""
        job, name, using = options["id"], options["schedule"], options["database"]
        if (job is None) == (name is None):
            raise CommandError("Give either a job's ID or --schedule NAME.", returncode=2)
        try:
            answer = why(job, using=using) if name is None else schedules.why(name, using=using)
        except ValueError as error:
            raise CommandError(str(error), returncode=2) from None
        except DatabaseError, ConnectionDoesNotExist:
            # Raise a clearer error if the database is unusable. This check runs only after a failure,
            # because it would block on a locked table.
            with in_schema_of_jobs([using], notify=None):
                require_usable_database(using)
            raise
        if self.verbosity or answer.act or options["json"]:
            self.stdout.write(_format_as_json(answer) if options["json"] else _format_as_text(answer))
        if answer.act:
            raise SystemExit(1)


def _format_as_json(answer: Answer | ScheduleAnswer) -> str:
    values = asdict(answer) | {"act": answer.act}
    if isinstance(answer, Answer) and answer.state is not None:
        values["state"] = answer.state.name.lower()
    return json.dumps(values, cls=DjangoJSONEncoder, indent=2)


def _format_as_text(answer: Answer | ScheduleAnswer) -> str:
    reasons = format_reasons(answer.reasons)
    if isinstance(answer, Answer) and answer.state is not None:
        return f"{quote_if_unprintable(answer.name or '')}: {answer.state.label}\n{reasons}"
    return reasons
