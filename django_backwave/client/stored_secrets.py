"""Masks the secrets that a job has stored as plain text, because it is older than their annotation."""

from typing import Any

from django_backwave.client import discovery, registry
from django_backwave.client.arguments.secret_search import (
    call_may_have_secret,
    declares_secret,
)
from django_backwave.client.arguments.type_tags import Call, Tagged, unescape_payload
from django_backwave.client.jobs import BackWaveTask
from django_backwave.core.text.jsontext import SECRET_PLACEHOLDER, SECRET_TAG
from django_backwave.exceptions import InvalidArguments


def mask_plain_secrets(name: str, stored: Any) -> Any:
    """Return a payload's JSON without the strings that the job's handler would get as a ``Secret``.

    The result is only for display. If the secrets can't be located, a placeholder replaces all of it.
    """
    if (task := _find_task(name)) is None or not declares_secret[task.func, task.types]:
        return stored
    try:
        match unescape_payload(stored):
            case {"args": list(args), "kwargs": dict(kwargs)}:
                masked = _mask_call(task, args, kwargs)
                return stored if masked == [args, kwargs] else Call(masked[0], masked[1], True).to_payload()
    except InvalidArguments, RecursionError:
        pass
    return SECRET_PLACEHOLDER


def may_take_secret(name: str) -> bool:
    """Whether the handler of a job name has a ``Secret`` in its annotations, or a name that may be one."""
    task = _find_task(name)
    return task is not None and bool(declares_secret[task.func, task.types])


def _find_task(name: str) -> BackWaveTask | None:
    if registry.resolve(name) is None:
        discovery.discover_ignoring_errors()
    task = registry.resolve(name)
    return None if task is None or task.is_celery else task  # a Celery task's payload is a message


def _mask_call(task: BackWaveTask, args: list[Any], kwargs: dict[str, Any]) -> list[Any]:
    if not call_may_have_secret(task, args, kwargs):
        return [args, kwargs]
    from django_backwave.client.arguments.secret_wrapping import wrap_call

    return [_replace_secrets(each) for each in wrap_call(task, args, kwargs, is_stored=True)]


def _replace_secrets(value: Any) -> Any:
    from django_backwave.base.secret import Secret  # a project without secrets never loads it

    if type(value) is Secret:
        return Tagged({SECRET_TAG: "masked"})
    if isinstance(value, dict):
        return type(value)({key: _replace_secrets(each) for key, each in value.items()})
    return [_replace_secrets(each) for each in value] if isinstance(value, list) else value
