"""The base classes of the commands, which make them work alike in a shell, a pipe and ``call_command()``."""

import codecs
import sys
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from django_backwave.management import streams
from django_backwave.management.keywords import copy_choices, parse_keywords


class EscapingCommand(BaseCommand):
    """Escapes each character that the output's encoding lacks, as Python does on standard error."""

    def run_from_argv(self, argv: list[str]) -> None:
        """Turn on escaping for the whole process, including ``--help`` and whatever handlers print."""
        streams.escape_unencodable(sys.stdout)
        super().run_from_argv(argv)

    def print_help(self, prog_name: str, subcommand: str) -> None:
        """Print the text for ``manage.py help``."""
        with streams.escaping_unencodable(sys.stdout):
            super().print_help(prog_name, subcommand)

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Turn on escaping for the duration of a ``call_command``, and then restore the caller's streams."""
        with (
            streams.escaping_unencodable(options.get("stdout") or sys.stdout),
            streams.escaping_unencodable(options.get("stderr")),
        ):
            return super().execute(*args, **options)

    @property
    def prints_utf8(self) -> bool:
        """Whether the output is UTF-8. If not, JSON must be pure ASCII, because its readers expect UTF-8."""
        return codecs.lookup(getattr(self.stdout, "encoding", None) or "utf-8").name == "utf-8"


class BackWaveCommand(EscapingCommand):
    """The base of the package's commands, which finish their work even if the reader of their pipe has gone.

    A subclass overrides ``execute_parsed`` in place of ``execute``.
    """

    #: Whether the command was started from a shell, so that it may handle signals and end the process.
    owns_process = False
    verbosity = 1
    #: The options that narrow a change, so that it takes more jobs without them.
    filter_options: tuple[str, ...] = ()

    def __init__(self, stdout: Any = None, stderr: Any = None, *args: Any, **kwargs: Any) -> None:
        stdout = stdout or streams.PipeTolerantStream(sys.stdout)
        stderr = stderr or streams.PipeTolerantStream(sys.stderr)
        super().__init__(stdout, stderr, *args, **kwargs)

    def run_from_argv(self, argv: list[str]) -> None:
        """Record that the command was started from a shell."""
        self.owns_process = True
        try:
            super().run_from_argv(argv)
        finally:
            streams.discard_output_for_closed_pipes()

    def print_help(self, prog_name: str, subcommand: str) -> None:
        """Print the text for ``manage.py help``, whose reader may have gone too."""
        super().print_help(prog_name, subcommand)
        streams.discard_output_for_closed_pipes()

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Parse the keywords of a ``call_command``, and execute the command."""
        if not self.owns_process:
            options = options | self._parse_own_keywords(options)
        self.verbosity = options["verbosity"]
        return self.execute_parsed(*args, **options)

    def _parse_own_keywords(self, options: dict[str, Any]) -> dict[str, Any]:
        """Parse the options that this package declares, unless they have their defaults.

        A project's subclass keeps its own options and defaults as they are: its parsers may not accept their
        own results, and a list that it has as a default would be extended.
        """
        parser = self.create_parser("", "")
        default_of = parser.get_default
        given = {
            dest: value
            for dest, value in options.items()
            if type(value) is not type(default_of(dest)) or value != default_of(dest)
        }
        own_class = next(
            each for each in type(self).__mro__ if each.__module__.startswith("django_backwave.")
        )
        own_parser = own_class().create_parser("", "")
        copy_choices(parser, own_parser)  # a subclass may have added an action
        return parse_keywords(own_parser, given, filters=self.filter_options)

    def execute_parsed(self, *args: Any, **options: Any) -> str | None:
        """Run the system checks, and then ``handle``."""
        return super().execute(*args, **options)

    def inform(self, text: str) -> None:
        """Print what needs nobody's attention. ``--verbosity 0`` leaves it out, as cron would mail it."""
        if self.verbosity:
            self.stdout.write(text)


class ExitCodeCommand(BackWaveCommand):
    """A command that reports its findings through its exit code.

    It skips the system checks, because a failed check exits with 1, which would look like a finding.
    """

    def execute_parsed(self, *args: Any, **options: Any) -> str | None:
        """Execute the command without the system checks."""
        return super().execute_parsed(*args, **options | {"skip_checks": True})


class ConfirmingCommand(BackWaveCommand):
    """A command that asks before a change, unless it gets ``--noinput``."""

    # Django's own commands store the flag as ``interactive``, which makes ``no_input=False`` mean "don't
    # ask". Here that name is a further keyword, which wins over the flag.
    stealth_options = ("interactive",)

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare ``--noinput``."""
        parser.add_argument("--noinput", "--no-input", action="store_true", help="Change without asking.")

    def execute_parsed(self, *args: Any, **options: Any) -> str | None:
        """Execute the command with the option ``interactive``, which says whether to ask."""
        options.setdefault("interactive", not options.get("noinput"))
        return super().execute_parsed(*args, **options)

    def confirm(self, question: str, *, answer: str) -> None:
        """Raise CommandError unless the user types ``answer``."""
        # Write to standard error, so that the question is seen while the output goes into a pipe.
        self.stdout.flush()
        self.stderr.write(question, style_func=str, ending="")
        self.stderr.flush()
        try:
            typed = input()
        except EOFError:
            raise CommandError("Nothing was changed. To go on without an answer, add --noinput.") from None
        if typed.strip().lower() != answer:
            raise CommandError("Nothing was changed.")
