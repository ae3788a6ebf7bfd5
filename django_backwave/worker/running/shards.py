"""Keeps an atomic job whole in a worker that serves another database than the project's code uses (G7)."""

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections

from django_backwave.conf import jobs_database
from django_backwave.exceptions import NotAtomic

#: A statement that writes; comments or common table expressions may come first.
_WRITES = re.compile(
    r"(?:\s|/\*.*?\*/|--[^\n]*)*+(?:WITH\b.*?[()]\s*)?(?:INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE|CALL)\s",
    re.IGNORECASE | re.DOTALL,
)


@contextmanager
def writing_only_to(using: str) -> Iterator[None]:
    """Refuse writes that miss the job's database because no router sends them there.

    It goes by statement, so that a handler which names the database itself keeps working.
    """
    home = jobs_database()
    refused: list[NotAtomic] = []

    def guard(run: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
        if _WRITES.match(str(sql)):
            refused.append(
                NotAtomic(
                    f"This atomic job is in database {using!r}, but its handler writes to "
                    f"{context['connection'].alias!r}, outside of its transaction. Let the router of this "
                    f"worker's process send jobs and data to {using!r}."
                )
            )
            raise refused[-1]
        return run(sql, params, many, context)

    with ExitStack() as stack:
        for alias in () if home == using else {home, DEFAULT_DB_ALIAS} - {using}:
            stack.enter_context(connections[alias].execute_wrapper(guard))
        yield
    if refused:  # the handler has caught it
        raise refused[0]
