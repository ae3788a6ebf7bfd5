"""The ``OPTIONS`` of a backend in TASKS: defaults for its jobs, entries for single tasks, and a switch."""

from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from django.tasks import DEFAULT_TASK_QUEUE_NAME
from django.tasks.base import DEFAULT_TASK_PRIORITY, TASK_MAX_PRIORITY, TASK_MIN_PRIORITY
from django.tasks.exceptions import InvalidTaskBackend

from django_backwave.base.reprs import short_repr
from django_backwave.client import name_checks
from django_backwave.client.options import check_options
from django_backwave.exceptions import InvalidJob

#: The job options for which ``OPTIONS`` can set defaults.
PER_BACKEND_OPTIONS = ("max_attempts", "backoff", "lease", "timeout")

#: The job options that ``OPTIONS["tasks"]`` can give single tasks. They say how a job is run. Options that
#: change what the code means, such as ``key`` and ``atomic``, stay in the code.
PER_TASK_OPTIONS = (
    *PER_BACKEND_OPTIONS,
    "queue_name",
    "priority",
    "retry_on",
    "give_up_on",
    "discard_on",
    "limit",
    "keep",
    "process",
    "max_memory",
    "count_programs",
)

#: Django's ``@task`` passes these options to the backend even if its caller has left them out.
_ALWAYS_PASSED_BY_DJANGO = (("queue_name", DEFAULT_TASK_QUEUE_NAME), ("priority", DEFAULT_TASK_PRIORITY))


def check_backend_options(alias: str, options: Any) -> dict[str, Any]:
    """Validate a backend's ``OPTIONS``, and return the defaults for its jobs. Raises InvalidTaskBackend."""
    where = f"TASKS[{alias!r}]['OPTIONS']"
    try:
        _check_option_names(options, (*PER_BACKEND_OPTIONS, "tasks", "inline_signals"), where)
        defaults = check_options(options, where)
        _check_task_entries(defaults.pop("tasks", {}), f"{where}['tasks']")
        if not isinstance(inline_signals := defaults.pop("inline_signals", True), bool):
            raise InvalidJob(
                f"inline_signals of {where} must be True or False, got {short_repr(inline_signals)}."
            )
    except InvalidJob as error:
        raise InvalidTaskBackend(str(error)) from None
    return defaults


def entry_matches(entry: str, job_name: str) -> bool:
    """Whether a key of ``OPTIONS["tasks"]`` is this job name, or a pattern for it."""
    return entry == job_name or fnmatchcase(job_name, entry)


def merge_task_entries(
    entries: Mapping[str, Mapping[str, Any]], job_name: str, own: Mapping[str, Any]
) -> dict[str, Any]:
    """Merge the entries of ``OPTIONS["tasks"]`` that match a job name with its decorator's ``own`` options.

    The entry for the name itself wins over the decorator, because an installed app can't be edited. A pattern
    doesn't, so that ``"*"`` never repeats a task whose author has allowed only one attempt.
    """
    from_patterns: dict[str, Any] = {}
    for entry in sorted(entries, key=len):
        if entry_matches(entry, job_name):
            from_patterns |= entries[entry]
    if own.get("json_only", True):
        own = {name: value for name, value in own.items() if (name, value) not in _ALWAYS_PASSED_BY_DJANGO}
    return {**from_patterns, **own, **entries.get(job_name, {})}


def _check_task_entries(entries: Any, where: str) -> None:
    if not isinstance(entries, dict) or not all(isinstance(entry, str) for entry in entries):
        raise InvalidJob(
            f"{where} must be a dict whose keys are job names or patterns, got {short_repr(entries)}. "
            'For example: {"shop.tasks.*": {"max_attempts": 1}}.'
        )
    for entry, options in entries.items():
        _check_task_entry(options, f"{where}[{entry!r}]")


def _check_task_entry(options: Any, where: str) -> None:
    _check_option_names(options, PER_TASK_OPTIONS, where)
    options = check_options(options, where)
    # The backend checks these two for each task as well, but its message would not lead to the settings.
    name_checks.check_queue(options.get("queue_name", DEFAULT_TASK_QUEUE_NAME), where)
    priority = options.get("priority", DEFAULT_TASK_PRIORITY)
    if not isinstance(priority, int) or not TASK_MIN_PRIORITY <= priority <= TASK_MAX_PRIORITY:
        raise InvalidJob(
            f"priority of {where} must be a whole number from {TASK_MIN_PRIORITY} to {TASK_MAX_PRIORITY}, "
            f"got {short_repr(priority)}."
        )


def _check_option_names(options: Any, allowed: Sequence[str], where: str) -> None:
    if not isinstance(options, dict):
        raise InvalidJob(f"{where} must be a dict, got {short_repr(options)}.")
    for option in options:
        if option not in allowed:
            raise InvalidJob(
                f"{where} has the unknown option {option!r}. The options are: {', '.join(allowed)}."
            )
