"""``manage.py backwave_why``: says why a job does not run."""

import json
from dataclasses import asdict
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.core.serializers.json import DjangoJSONEncoder
from django.db import DatabaseError
from django.utils.connection import ConnectionDoesNotExist

from django_backwave.client.why import id_of, why
from django_backwave.management.answering import AnsweringCommand
from django_backwave.management.database import usable_database
from django_backwave.reasons import Answer, visible


class Command(AnsweringCommand):
    """Prints the reasons with their remedies."""

    help = "Say why a job does not run, and what to do. Exits with 1 if somebody has to act."

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options."""
        add = parser.add_argument
        add("id", metavar="ID", help="The job's id, or a log line that contains it.")
        add("--json", action="store_true", help="Print one JSON object.")
        add("--database", metavar="ALIAS", help="Where the jobs are. Default: where they are enqueued.")

    def handle(self, **options: Any) -> None:
        """Ask, and print the answer."""
        try:
            job_id = id_of(options["id"])
        except ValueError as error:
            raise CommandError(str(error), returncode=2) from None
        try:
            answer = why(job_id, using=options["database"])
        except (DatabaseError, ConnectionDoesNotExist):
            usable_database(options["database"])  # only now, because it would wait for a locked table
            raise
        self.stdout.write(_json(answer) if options["json"] else _text(answer))
        if answer.act:
            raise SystemExit(1)


def _json(answer: Answer) -> str:
    state = None if answer.state is None else answer.state.name.lower()
    return json.dumps(asdict(answer) | {"state": state, "act": answer.act}, cls=DjangoJSONEncoder, indent=2)


def _text(answer: Answer) -> str:
    lines = [] if answer.state is None else [f"{visible(answer.name or '')}: {answer.state.label}"]
    for number, reason in enumerate(answer.reasons):
        lines.append(f"Also: {reason.text}" if number else reason.text)
        if reason.remedy:
            lines.append(f"    {reason.remedy}")
    return "\n".join(lines)
