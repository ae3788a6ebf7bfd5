"""Notices a raw ``BEGIN`` with mysqlclient, without asking the server before and after each step."""

import re
from collections.abc import Callable
from typing import Any

from django_backwave.store.database.locking import mysql_in_transaction

_OPENS_NOTHING = re.compile(r"[\s(]*(SELECT|INSERT|UPDATE|DELETE|WITH)\b", re.IGNORECASE)


def is_open(connection: Any) -> bool:
    """Whether a transaction is open. Asks the server the first time, and after any unusual statement."""
    if _watch not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _watch)  # whoever has added one takes the last away
        connection.backwave_may_be_open = True
    if connection.backwave_may_be_open:
        connection.backwave_may_be_open = mysql_in_transaction(connection.alias)
    return bool(connection.backwave_may_be_open)


def _watch(run: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    if not (isinstance(sql, str) and _OPENS_NOTHING.match(sql)):
        context["connection"].backwave_may_be_open = True
    return run(sql, params, many, context)
