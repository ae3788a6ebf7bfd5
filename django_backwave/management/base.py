"""The base classes of the commands. They keep an unencodable character in the output from failing a command.

Such characters occur on Windows, where a pipe or file uses a code page such as cp1252, and on other systems
under a locale that isn't UTF-8.
"""

import codecs
import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django.core.management.base import BaseCommand

_ESCAPE_ERROR_HANDLER = "backslashreplace"


class EscapingCommand(BaseCommand):
    """Escapes each character that the output's encoding lacks, as Python does on standard error."""

    def run_from_argv(self, argv: list[str]) -> None:
        """Turn on escaping for the whole process, including ``--help`` and whatever handlers print."""
        _set_encoding_errors(sys.stdout, _ESCAPE_ERROR_HANDLER)
        super().run_from_argv(argv)

    def print_help(self, prog_name: str, subcommand: str) -> None:
        """Print the text for ``manage.py help``, with escaping."""
        with _escape_unencodable(sys.stdout):
            super().print_help(prog_name, subcommand)

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Turn on escaping for the duration of a ``call_command``, and then restore the caller's streams."""
        with (
            _escape_unencodable(options.get("stdout") or sys.stdout),
            _escape_unencodable(options.get("stderr")),
        ):
            return super().execute(*args, **options)

    @property
    def prints_utf8(self) -> bool:
        """Whether stdout is UTF-8, so that JSON output may contain non-ASCII characters."""
        return codecs.lookup(getattr(self.stdout, "encoding", None) or "utf-8").name == "utf-8"


@contextmanager
def _escape_unencodable(stream: object) -> Iterator[None]:
    before = getattr(stream, "errors", None)
    _set_encoding_errors(stream, _ESCAPE_ERROR_HANDLER)
    try:
        yield
    finally:
        _set_encoding_errors(stream, before)


def _set_encoding_errors(stream: object, errors: str | None) -> None:
    if isinstance(stream, io.TextIOWrapper) and stream.errors != errors:
        with suppress(OSError, ValueError):  # the stream is closed, or has been read from
            stream.reconfigure(errors=errors)


class ExitCodeCommand(EscapingCommand):
    """A command that reports its findings through its exit code.

    It skips the system checks, because a failed check exits with 1, which would look like a finding.
    """

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Execute the command without the system checks."""
        options["skip_checks"] = True
        return super().execute(*args, **options)
