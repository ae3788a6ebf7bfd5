"""The option ``--shard``, and commands that do their work once for each shard."""

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError, CommandParser
from django.db import DatabaseError, InterfaceError

from django_backwave import conf, shards
from django_backwave.base import tenant_apps
from django_backwave.core.text.user_input import clean_input
from django_backwave.management.base import BackWaveCommand
from django_backwave.management.public_schema import in_schema_of_jobs
from django_backwave.store.database.errors import one_line_message


def add_shard_option(parser: CommandParser, help_prefix: str) -> None:
    """Declare ``--shard``."""
    parser.add_argument(
        "--shard",
        action="append",
        dest="shards",
        metavar="ALIAS",
        help=f"{help_prefix}: repeat the option, separate aliases by commas, or write all.",
    )


def resolve_shard_aliases(values: Sequence[str] | None, *, returncode: int = 1) -> list[str]:
    """Return the aliases that ``--shard`` names. ``all`` includes the default jobs' database too."""
    if not values:
        return []
    try:
        known = conf.all_job_databases() if conf.shards() else []
    except ImproperlyConfigured as error:
        raise CommandError(str(error), returncode=returncode) from None
    if not known:
        raise CommandError('--shard needs BACKWAVE["SHARDS"], which is empty.', returncode=returncode)
    found: list[str] = []
    for text in values:
        for alias in [text] if text in known else map(clean_input, text.split(",")):
            if alias not in (*known, "all"):
                remedy = f"There are: {', '.join(known)}, and all."
                raise CommandError(f"There is no shard {alias!r}. {remedy}", returncode=returncode)
            found += known if alias == "all" else [alias]
    return list(dict.fromkeys(found))


def databases_for_checks() -> list[str] | None:
    """Return the ``databases`` argument for Django's system checks: an empty list with shards, or else None.

    Django's model checks connect to each MariaDB or MySQL alias unless ``databases`` is given.
    One unreachable shard would then keep the command from starting.
    """
    with suppress(ImproperlyConfigured):  # the system checks report that error
        return [] if conf.shards() else None
    return None


class ShardOutageTolerantCommand(BackWaveCommand):
    """A command that starts even if a shard is unreachable."""

    def check(self, *args: Any, **kwargs: Any) -> None:
        """Run the system checks."""
        kwargs.setdefault("databases", databases_for_checks())
        super().check(*args, **kwargs)


class ShardedCommand(ShardOutageTolerantCommand):
    """Runs on one database, or on each shard in ``--shard``, and then exits with the highest exit code."""

    #: The exit code if a database can't be used.
    database_error_exit_code = 1
    _current_shard: str | None = None

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options that name databases."""
        where = "Where the jobs are. Default: where they are enqueued."
        parser.add_argument("--database", metavar="ALIAS", help=where)
        add_shard_option(parser, "Do it for each of these shards")

    def run(self, **options: Any) -> tuple[int, dict[str, Any]]:
        """Run the command on ``options["database"]``. Return the exit code and the data for ``--json``."""
        raise NotImplementedError

    def handle(self, **options: Any) -> None:
        """Run on each database, print the JSON if requested, and exit with the highest code."""
        # django-tenants' database may have an outbox, even if the jobs are in another one.
        used = [options["database"]] if options["database"] else [None, tenant_apps.database_alias()]
        with in_schema_of_jobs(used, notify=self.stderr, returncode=self.database_error_exit_code):
            code, content = self._run_on_each_database(options)
        if options.get("json"):
            self.stdout.write(json.dumps(content, default=str, indent=2))
        if code:
            raise SystemExit(code)

    def report(self, text: str) -> None:
        """Print a line at any verbosity. At 0 it names its shard, because no heading does."""
        is_without_heading = self._current_shard and not self.verbosity
        self.stdout.write(f"{self._current_shard}: {text}" if is_without_heading else text)

    def _run_on_each_database(self, options: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        if aliases := resolve_shard_aliases(options["shards"], returncode=self.database_error_exit_code):
            if options["database"]:
                raise CommandError(
                    "Give --shard or --database, and not both.", returncode=self.database_error_exit_code
                )
            results = {alias: self._run_on_shard(alias, options) for alias in aliases}
            code = max(code for code, _ in results.values())
            return code, {"exit_code": code, "shards": {alias: data for alias, (_, data) in results.items()}}
        return self.run(**options)

    def _run_on_shard(self, alias: str, options: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        self._current_shard = alias
        if not options.get("json"):
            self.inform(self.style.MIGRATE_HEADING(f"== {alias}"))
        try:
            with shards.in_database(alias):
                return self.run(**options | {"database": alias})
        except (CommandError, DatabaseError, InterfaceError) as error:  # continue with the other shards
            self.stderr.write(f"{alias}: {one_line_message(error)}")
            return self.database_error_exit_code, {"error": one_line_message(error)}
