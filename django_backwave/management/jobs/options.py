"""Declares the options of ``backwave_jobs``, and checks that they fit its action."""

import argparse
import getpass
import socket
from functools import partial
from typing import Any
from uuid import UUID

from django.core.management.base import CommandParser

from django_backwave.core.bounds import ACTOR_LENGTH
from django_backwave.core.states import JobState
from django_backwave.core.text.user_input import find_job_ids, unquote_printed_name
from django_backwave.management.arguments import int_parser, parse_time
from django_backwave.monitoring.reads.ready_phases import DETAILED_PHASES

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


class _NoIds(list[UUID]):
    """The default for the ids. Its type tells it from an empty list that ``call_command()`` was given."""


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
    # By default all ids must stand together, but xargs appends its own to those in the line.
    parser.parse_args = parser.parse_intermixed_args  # type: ignore[method-assign]
    add = parser.add_argument
    add("action", choices=list(_OPTIONS_BY_ACTION), help="What to do.")
    add(
        "ids",
        nargs="*",
        type=_parse_job_id,
        default=_NoIds(),
        metavar="ID",
        help="A job's full id. Give ids or filters.",
    )
    add("--json", action="store_true", help="Print one JSON object.")
    add("--database", metavar="ALIAS", help="Where the jobs are. Default: where they are enqueued.")
    add("--actor", help="Who acts, for the audit log. Default: your user and host.")
    add("--limit", type=int_parser(1, 2**31), metavar="N", help=f"For list. Default: {DEFAULT_LIMIT}.")
    add("--payload", action="store_true", default=None, help="For show: add arguments, errors and logs.")
    add("--keep-failures", action="store_true", default=None, help="For requeue: give no new attempts.")
    add("--note", help="For discard: why, for the audit log.")
    add("--done", action="store_true", default=None, help="For discard: done by hand, so children run.")

    add = parser.add_argument_group("filters", "A job must match all of them.").add_argument
    add_name = partial(add, action=_StoreOnce, type=unquote_printed_name)
    add_name("--queue", help="Jobs in this queue, or the queue to pause or resume.")
    add_name("--name", help="Jobs with this job name, or the name to pause or resume.")
    add(
        "--state",
        action="extend",
        type=_parse_states,
        help="Jobs in these states or phases, such as retrying.",
    )
    add(
        "--enqueued-before",
        action=_StoreOnce,
        type=parse_time,
        metavar="TIME",
        help="Jobs enqueued before this time, in ISO 8601 or as printed. Without a zone, it is in TIME_ZONE.",
    )
    add("--tag", action=_StoreOnce, metavar="TAG", help="Jobs with this tag: LABEL, or KEY=VALUE.")
    add_name("--lane", help="Jobs in this lane, LIMIT/TENANT, or in any lane of LIMIT.")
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
        if options[name] not in (None, False, []):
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


def _parse_states(text: str) -> list[JobState | str]:
    known = {state.label: state for state in JobState} | {phase: phase for phase in DETAILED_PHASES}
    labels = (each.strip().lower().replace("_", "-").replace(" ", "-") for each in text.split(","))
    try:
        return [known[label] for label in labels]
    except KeyError:
        raise argparse.ArgumentTypeError(
            f"must be one or more of {', '.join(known)}, got {text!r}."
        ) from None
