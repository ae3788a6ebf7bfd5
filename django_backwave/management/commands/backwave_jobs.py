"""``manage.py backwave_jobs``: lists, shows and changes jobs, and pauses queues, without the admin."""

import json
from functools import partial
from typing import Any
from uuid import UUID

from django.core.management.base import CommandError, CommandParser, OutputWrapper
from django.core.serializers.json import DjangoJSONEncoder

from django_backwave import conf
from django_backwave.base import tenants
from django_backwave.client import placement
from django_backwave.management.base import ConfirmingCommand, ExitCodeCommand
from django_backwave.management.database_check import require_usable_database
from django_backwave.management.jobs import changing, reading, showing
from django_backwave.management.jobs.filters import resolve_filters
from django_backwave.management.jobs.options import (
    DEFAULT_LIMIT,
    FILTERS,
    add_options,
    check_options,
    default_actor,
    given_filters,
)
from django_backwave.management.jobs.report import Report
from django_backwave.management.public_schema import in_schema_of_jobs
from django_backwave.operations.counted import Selection
from django_backwave.operations.names import look_up_target

#: The exit code for wrong options or an unusable database. 1 means that something was not changed.
ERROR_EXIT_CODE = 2


class Command(ExitCodeCommand, ConfirmingCommand):
    """A command line for ``operations``."""

    help = (
        "List, show, cancel, requeue, discard or run jobs, or pause and resume a queue or job name. "
        "Exits with 1 if something that you have named was not found or not changed."
    )
    filter_options = ("ids", *FILTERS)

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options."""
        super().add_arguments(parser)
        add_options(parser)

    def handle(self, **options: Any) -> None:
        """Run the action, and print its report."""
        try:
            check_options(options)
            report = self._run_action(options)
        except ValueError as error:
            raise CommandError(str(error), returncode=ERROR_EXIT_CODE) from None
        as_json = partial(json.dumps, cls=DjangoJSONEncoder, indent=2)
        if options["json"]:
            self.stdout.write(as_json(report.data))
        elif self.verbosity or not report.is_complete or options["action"] in ("list", "show"):
            self.stdout.write(report.text)
        if not report.is_complete:
            raise SystemExit(1)

    def _run_action(self, options: dict[str, Any]) -> Report:
        action, alias, filters = options["action"], options["database"], given_filters(options)
        job_ids = list(dict.fromkeys(options["ids"]))
        if conf.shards() and not alias:
            if job_ids:
                return _act_on_named(action, job_ids, options, using=None)
            known = ", ".join(conf.all_job_databases())
            raise ValueError(
                f"Without ids, {action} works in one shard. Add --database with one of: {known}."
            )
        is_for_one_tenant = tenants.current() is not None and action not in ("pause", "resume")
        using = _usable_database(alias, notify=None if job_ids or is_for_one_tenant else self.stderr)
        if job_ids:
            return _act_on_named(action, job_ids, options, using=using)
        if "," in (queue := filters.get("queue", "")) and not look_up_target("queue", queue, using).known:
            raise ValueError(f"--queue takes one queue, got {queue!r}. Run the command for each queue.")
        how = _change_arguments(options)
        if action in ("pause", "resume"):
            return changing.pause_or_resume(action, filters, using=using, **how)
        filters, phases = resolve_filters(filters, is_change=action != "list", using=using)
        if action == "list":
            return reading.list_matching(
                filters, phases, limit=options["limit"] or DEFAULT_LIMIT, using=using
            )
        selection = Selection.from_filters(action.replace("-", "_"), using=using, **filters)
        confirm = partial(self._describe_and_ask, interactive=options["interactive"])
        return changing.change_matching(selection.narrowed_to(phases), confirm=confirm, **how)

    def _describe_and_ask(self, description: str, *, interactive: bool) -> None:
        if interactive or self.verbosity:
            self.stderr.write(description, style_func=str)  # stdout may carry JSON
        if interactive:
            self.confirm("Type 'yes' to continue: ", answer="yes")


def _usable_database(alias: str | None, *, notify: OutputWrapper | None) -> str:
    try:
        # Only this check leaves a tenant's schema. The filters stay limited to the tenant's jobs.
        with in_schema_of_jobs([alias], notify=notify):
            return require_usable_database(alias)
    except CommandError as error:
        raise CommandError(str(error), returncode=ERROR_EXIT_CODE) from None


def _act_on_named(action: Any, job_ids: list[UUID], options: dict[str, Any], *, using: str | None) -> Report:
    """Run an action on jobs that are given by id. Without ``using``, each is looked for in all shards."""
    if action == "show":
        return showing.show(job_ids[0], with_payload=bool(options["payload"]), using=using)
    if action == "list":
        return reading.list_named(
            job_ids, {using: job_ids} if using else placement.group_by_database(job_ids)
        )
    return changing.change_named(action.replace("-", "_"), job_ids, using=using, **_change_arguments(options))


def _change_arguments(options: dict[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments for the action's function in ``operations``."""
    arguments = {name: options[name] for name in ("note", "done") if options[name]}
    if options["keep_failures"]:
        arguments["reset_failures"] = False
    return arguments | {"actor": options["actor"] or default_actor()}
