"""Commands that answer by their exit code."""

from typing import Any

from django_backwave.management.safe_output import EscapingCommand


class AnsweringCommand(EscapingCommand):
    """Skips the system checks: they would exit with 1, which means something else here."""

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Do what any command does, without the system checks."""
        options["skip_checks"] = True
        return super().execute(*args, **options)
