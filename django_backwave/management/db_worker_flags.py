"""Tells users who come from django-tasks-db what to write in place of the flags of its ``db_worker``."""

from typing import NoReturn

from django.core.management.base import CommandParser

ADVICE_BY_FLAG = {
    "--queue-name": "Write --queue, or leave it out to serve all queues.",
    "--exclude-queues": "Write --exclude-queue, and leave out --queue.",
    "--interval": "Write --poll.",
    "--batch": "Write --drain.",
    "--max-tasks": "Write --max-jobs.",
    "--no-reload": "Leave it out: a worker reloads only with --reload.",
    "--backend": "Leave it out: a worker serves all backends. Choose its jobs with --queue.",
    "--no-startup-delay": "Leave it out: a worker starts without a delay.",
    "--worker-id": "Leave it out: a worker names itself after its host and process.",
}


def add_advice_to_errors(parser: CommandParser) -> None:
    """Extend the parser's error message if it refuses a flag of ``db_worker``.

    Declaring these flags instead would make abbreviations of the worker's own flags ambiguous.
    """
    refuse = parser.error

    def refuse_with_advice(message: str) -> NoReturn:
        refused = {word.partition("=")[0] for word in message.split()}
        lines = [
            f"{flag} is a flag of db_worker. {advice}"
            for flag, advice in ADVICE_BY_FLAG.items()
            if flag in refused
        ]
        refuse("\n".join([message, *lines]))

    parser.error = refuse_with_advice  # type: ignore[method-assign]
