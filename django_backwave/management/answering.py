"""Commands that answer by their exit code."""

import io
import sys
from typing import Any

from django.core.management.base import BaseCommand


class AnsweringCommand(BaseCommand):
    """Skips the system checks: they would exit with 1, which means something else here."""

    def run_from_argv(self, argv: list[str]) -> None:
        """Escape what the terminal cannot show: an error would end the command with 1, too."""
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(errors="backslashreplace")
        super().run_from_argv(argv)

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Do what any command does, without the system checks."""
        options["skip_checks"] = True
        return super().execute(*args, **options)
