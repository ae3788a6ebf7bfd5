"""The base class of commands whose exit code is their result."""

from typing import Any

from django_backwave.management.base import EscapingCommand


class ExitCodeCommand(EscapingCommand):
    """A command that reports its findings through its exit code.

    It skips the system checks, because a failed check exits with 1, which would look like a finding.
    """

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Execute the command without the system checks."""
        options["skip_checks"] = True
        return super().execute(*args, **options)
