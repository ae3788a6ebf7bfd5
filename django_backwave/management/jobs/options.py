"""Declares the options of ``backwave_jobs``, and checks that they fit its action."""

import argparse
import getpass
import socket
from datetime import datetime
from typing import Any
from uuid import UUID

from django.conf import settings
from django.core.management.base import CommandParser
from django.utils import timezone

from django_backwave.client.notes import Tag
from django_backwave.core.bounds import ACTOR_LENGTH
from django_backwave.core.states import JobState
from django_backwave.core.text.user_input import find_job_ids
from django_backwave.management.arguments import int_parser

#: How many jobs ``list`` prints by default.
DEFAULT_LIMIT = 50

FILTERS = ("queue", "name", "state", "enqueued_before", "tag", "lane", "sequence", "error")

_CHANGE_OPTIONS = ("ids", *FILTERS, "actor")
_OPTIONS_BY_ACTION = {
    "list": ("ids", *FILTERS, "limit"),
    "show": ("ids", "payload"),
    "cancel": _CHANGE_OPTIONS,
    "requeue": (*_CHANGE_OPTIONS, "keep_failures"),
    "discard": (*_CHANGE_OPTIONS, "note", "done"),
    "run-now": _CHANGE_OPTIONS,
    "pause": ("queue", "name", "actor"),
    "resume": ("queue", "name", "actor"),
}


class _StoreOnce(argparse.Action):
    """Refuses a repeated filter. By default the last one would win, and select other jobs than intended."""

    def __call__(
        self, parser: argparse.ArgumentParser, namespace: Any, value: Any, option: str | None = None
    ) -> None:
        if getattr(namespace, self.dest) is not None:
            raise argparse.ArgumentError(self, "can be given only once. Run the command for each value.")
        setattr(namespace, self.dest, value)


def add_options(parser: CommandParser) -> None:
    """Declare the action and all options."""
    add = parser.add_argument
    add("action", choices=list(_OPTIONS_BY_ACTION), help="What to do.")
    add("ids", nargs="*", type=_parse_job_id, metavar="ID", help="A job's full id. Give ids or filters.")
    add("--json", action="store_true", help="Print one JSON object.")
    add("--database", metavar="ALIAS", help="Where the jobs are. Default: where they are enqueued.")
    add("--noinput", "--no-input", action="store_false", dest="interactive", help="Change without asking.")
    add("--actor", help="Who acts, for the audit log. Default: your user and host.")
    add("--limit", type=int_parser(1, 100_000), metavar="N", help=f"For list. Default: {DEFAULT_LIMIT}.")
    add("--payload", action="store_true", default=None, help="For show: add arguments, errors and logs.")
    add("--keep-failures", action="store_true", default=None, help="For requeue: give no new attempts.")
    add("--note", help="For discard: why, for the audit log.")
    add("--done", action="store_true", default=None, help="For discard: done by hand, so children run.")

    add = parser.add_argument_group("filters", "A job must match all of them.").add_argument
    add("--queue", action=_StoreOnce, help="Jobs in this queue, or the queue to pause or resume.")
    add("--name", action=_StoreOnce, help="Jobs with this job name, or the name to pause or resume.")
    add("--state", action="extend", type=_parse_states, help="Jobs in these states, separated by commas.")
    add(
        "--enqueued-before",
        action=_StoreOnce,
        type=_parse_time,
        metavar="TIME",
        help="Jobs enqueued before this ISO 8601 time. Without an offset, it is in TIME_ZONE.",
    )
    add("--tag", action=_StoreOnce, type=_parse_tag, help="Jobs with this tag: LABEL, or KEY=VALUE.")
    add("--lane", action=_StoreOnce, help="Jobs in this lane, LIMIT/TENANT, or in any lane of LIMIT.")
    add("--sequence", action=_StoreOnce, help="Jobs in this sequence.")
    add("--error", action=_StoreOnce, metavar="CLASS", help="Jobs whose last attempt raised this class.")


def given_filters(options: dict[str, Any]) -> dict[str, Any]:
    """Return the filters that were given, as keyword arguments for ``operations``."""
    return {name: options[name] for name in FILTERS if options[name] is not None}


def check_options(options: dict[str, Any]) -> None:
    """Raise ValueError if the options don't fit the action."""
    action, ids, filters = options["action"], options["ids"], given_filters(options)
    accepted = _OPTIONS_BY_ACTION[action]
    for name in sorted(set[str]().union(*_OPTIONS_BY_ACTION.values()).difference(accepted)):
        if options[name] not in (None, []):
            raise ValueError(
                f"{action} takes no {_label(name)}. It takes: {', '.join(map(_label, accepted))}."
            )
    if ids and filters:
        raise ValueError("Give ids or filters, and not both.")
    if action in ("pause", "resume") and len(filters) != 1:
        raise ValueError(f"{action} needs either --queue or --name.")
    if action == "show" and len(ids) != 1:
        raise ValueError(f"show needs one job's id, got {len(ids)}. For several jobs, use list.")
    if action != "list" and not (ids or filters):
        raise ValueError(f"{action} needs ids, or at least one filter: {', '.join(map(_label, FILTERS))}.")
    if options["actor"] is not None and not 0 < len(options["actor"].strip()) <= ACTOR_LENGTH:
        raise ValueError(f"--actor needs a name of 1 to {ACTOR_LENGTH} characters, got {options['actor']!r}.")


def default_actor() -> str:
    """Return the operating system's user and host, and this command's name."""
    try:
        user = getpass.getuser()
    except KeyError, OSError:  # a container's user may have no name
        user = "unknown"
    return f"{user}@{socket.gethostname()} (backwave_jobs)"[:ACTOR_LENGTH]


def _label(option: str) -> str:
    return "ids" if option == "ids" else f"--{option.replace('_', '-')}"


def _parse_job_id(text: str) -> UUID:
    full, _ = find_job_ids(text)
    if len(full) != 1:
        raise argparse.ArgumentTypeError(
            f"must be one full job id, such as 01a2a9f7-6d74-715a-9713-8ce641ac56e9, got {text!r}."
        )
    return full.pop()


def _parse_states(text: str) -> list[JobState]:
    try:
        return [JobState[each.strip().upper().replace("-", "_")] for each in text.split(",")]
    except KeyError:
        known = ", ".join(state.label for state in JobState)
        raise argparse.ArgumentTypeError(f"must be one or more of {known}, got {text!r}.") from None


def _parse_time(text: str) -> datetime:
    try:
        value = datetime.fromisoformat(text)
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"must be a time such as 2027-01-31 or 2027-01-31T14:00+01:00, got {text!r}."
        ) from None
    return timezone.make_aware(value) if settings.USE_TZ and timezone.is_naive(value) else value


def _parse_tag(text: str) -> Tag:
    key, equals, value = text.partition("=")
    if not equals:
        return text
    return (key, value) if key else value  # "=a=b" is the label "a=b"
