"""Keeps those options of a ``@task``'s call that no column keeps, in a header of the package's own.

Django's results have the ``run_after`` and the ``backend`` of the enqueue. A job's due time changes with each
retry, and its row has no alias. Most calls have neither option, and get no header.
"""

from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, NamedTuple

from django_backwave.core.text.jsontext import decode_json, encode_json

HEADER = "backwave-task"


class TaskOptions(NamedTuple):
    """An aware ``run_after``, and the alias of a backend other than the task's own. Either may be None."""

    run_after: datetime | None = None
    backend: str | None = None


NO_OPTIONS = TaskOptions()


def add_to_headers(text: str | None, options: TaskOptions) -> str:
    """Return stored headers with the options added at their end, because a tenant must stay first."""
    given = {"run_after": options.run_after and options.run_after.isoformat(), "backend": options.backend}
    return encode_json(
        decode_json(text or "{}") | {HEADER: {key: each for key, each in given.items() if each}}
    )


def remove_from_headers(text: str | None) -> str | None:
    """Return stored headers without the options, for another job that inherits them."""
    if HEADER not in (headers := _decode_if_it_has_options(text)):
        return text
    del headers[HEADER]
    return encode_json(headers) if headers else None


def read_options(headers: object) -> TaskOptions:
    """Return the options in a job's headers, given as JSON text or decoded. Damaged options count as none."""
    if isinstance(headers, str):
        headers = _decode_if_it_has_options(headers)
    if isinstance(headers, Mapping) and isinstance(stored := headers.get(HEADER), Mapping):
        with suppress(TypeError, ValueError):
            run_after = stored.get("run_after")
            return TaskOptions(
                datetime.fromisoformat(run_after) if run_after else None, stored.get("backend")
            )
    return NO_OPTIONS


def _decode_if_it_has_options(text: str | None) -> dict[str, Any]:
    if text and HEADER in text:
        with suppress(ValueError, RecursionError):  # an error here would roll back a job's outcome
            if isinstance(headers := decode_json(text), dict):
                return headers
    return {}
