"""Adds the ``backwave_jobs`` command that applies a remedy, for readers who have a shell and no admin."""

import shlex
from dataclasses import replace

from django.utils.translation import gettext as _

from django_backwave import conf
from django_backwave.reasons import Answer, Reason

#: The codes whose remedy leaves a choice between several actions or jobs, so that no single command fits.
_CODES_WITH_A_CHOICE = {"after-cancelled", "after-dead", "after-lost", "key-busy", "key-newer"}


def with_commands(answer: Answer) -> Answer:
    """Return the answer with a command in each remedy that ``backwave_jobs`` can apply."""
    reasons, database = [], answer.database
    for reason in answer.reasons:
        if reason.code == "on-its-way":  # the further reasons are about the delivery in that database
            database = reason.values["database"]
        arguments = _arguments_for(reason, str(answer.id))
        reasons.append(with_command(reason, arguments, database) if arguments and reason.remedy else reason)
    return replace(answer, reasons=tuple(reasons))


def with_command(reason: Reason, arguments: list[str], database: str) -> Reason:
    """Return the reason with a ``backwave_jobs`` command after its remedy, quoted for a shell."""
    if conf.shards() or database != conf.jobs_database():
        arguments = [*arguments, "--database", database]
    command = shlex.join(["manage.py", "backwave_jobs", *arguments])
    if not command.isprintable():  # a name with control characters must not reach a terminal
        command = "manage.py backwave_jobs --help"
    hint = _("In a shell: %(command)s") % {"command": command}
    return replace(reason, remedy=f"{reason.remedy} {hint}")


def resume_arguments(pause: Reason) -> list[str]:
    """Return the arguments that end the pause which a reason describes."""
    kind = "queue" if pause.code == "queue-paused" else "name"
    return ["resume", f"--{kind}={pause.values[kind]}"]  # with "=", the name may start with a hyphen


def _arguments_for(reason: Reason, job_id: str) -> list[str]:
    if reason.operation == "resume":
        return resume_arguments(reason)
    if reason.operation == "requeue_parent":
        return ["requeue", reason.values["job"]]
    if reason.code in _CODES_WITH_A_CHOICE:
        return ["--help"]
    return [reason.operation.replace("_", "-"), job_id] if reason.operation else []
