"""Encodes the usual outputs without visiting each value in Python, which takes five times as long."""

import json
import sys
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain, compress, repeat
from operator import is_
from typing import Any
from uuid import UUID

#: Only these exact types qualify, because a subclass or a lazy object may need a conversion or a warning.
_CONTAINER_TYPES = frozenset({dict, list, tuple})
_PLAIN_TYPES = _CONTAINER_TYPES | {type(None), bool, int, float, str}
_PLAIN_TYPES |= {date, datetime, time, timedelta, Decimal, UUID}

#: A value with more items is left to the caller. This also ends the search in a list that contains itself.
MAX_ITEMS = 2_000_000


class PlainJSONEncoder(json.JSONEncoder):
    """Encodes as compactly as ``encode_json``. ``stringify`` converts dates, Decimals and the like."""

    def __init__(self, *, max_depth: int, stringify: Callable[[Any], str]) -> None:
        super().__init__(
            ensure_ascii=False,
            check_circular=False,
            allow_nan=False,
            separators=(",", ":"),
            default=stringify,
        )
        self._max_depth = max_depth

    def encode_if_plain(self, value: Any) -> str | None:
        """Return a value as JSON if it has only built-in types and string keys, and otherwise None."""
        # With its default limit on digits, Python itself refuses the integers that a reader couldn't decode.
        limits_digits = 0 < sys.get_int_max_str_digits() <= sys.int_info.default_max_str_digits
        if not (limits_digits and _has_only_plain_types(value, self._max_depth)):
            return None
        try:
            return self.encode(value)
        except ValueError:  # the caller's own conversion names the value
            return None


def _has_only_plain_types(value: Any, max_depth: int) -> bool:
    """Check one level of nesting at a time, so that all loops run in C."""
    level, items = [value], 0
    for _ in range(max_depth):
        types = list(map(type, level))
        found = set(types)
        if not found <= _PLAIN_TYPES:
            return False
        if found.isdisjoint(_CONTAINER_TYPES):
            return True
        children: list[Any] = []
        for kind in found & _CONTAINER_TYPES:
            containers = list(compress(level, map(is_, types, repeat(kind))))
            items += sum(map(len, containers))
            if items > MAX_ITEMS or (kind is dict and not _has_only_string_keys(containers)):
                return False
            children += chain.from_iterable(map(dict.values, containers) if kind is dict else containers)
        level = children
    return False


def _has_only_string_keys(dicts: list[dict[Any, Any]]) -> bool:
    return set(map(type, chain.from_iterable(dicts))) <= {str}
