"""Checks and encodes values before any SQL, so that a refusal can't break the caller's transaction.

Every message shows the value, the rule and the remedy.
"""

import json
import math
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain, compress, repeat
from operator import is_
from typing import Any, NamedTuple
from uuid import UUID

from django.core.serializers.json import DjangoJSONEncoder
from django.utils.datastructures import MultiValueDict
from django.utils.functional import LazyObject, Promise

from django_backwave import conf
from django_backwave.base.reprs import short_repr
from django_backwave.client.arguments.size_budget import BITS_PER_DIGIT, COST_PER_VALUE, SizeBudget, TooLarge
from django_backwave.core.text.jsontext import encode_json, escape_surrogates
from django_backwave.exceptions import InvalidArguments, InvalidEvent, InvalidJob, InvalidOutput
from django_backwave.logs import get_logger, warn_once

# The usual outputs are encoded without visiting each value in Python, which takes five times as long.

#: Only these exact types qualify, because a subclass or a lazy object may need a conversion or a warning.
_CONTAINER_TYPES = frozenset({dict, list, tuple})
_SCALAR_TYPES = frozenset({type(None), bool, int, float, str, date, datetime, time, timedelta, Decimal, UUID})
_PLAIN_TYPES = _CONTAINER_TYPES | _SCALAR_TYPES

#: The plain types whose values can have any size.
_UNBOUNDED_TYPES = _CONTAINER_TYPES | {str, int, Decimal}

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

    def encode_if_plain(self, value: Any, max_bytes: int) -> str | None:
        """Return a value as JSON if it has only built-in types and string keys, and otherwise None.

        A value that is far larger than ``max_bytes`` gives None too.
        """
        # With its default limit on digits, Python itself refuses the integers that a reader couldn't decode.
        limits_digits = 0 < sys.get_int_max_str_digits() <= sys.int_info.default_max_str_digits
        try:
            if limits_digits and (
                type(value) in _SCALAR_TYPES
                or _has_only_plain_types(value, self._max_depth, SizeBudget(max_bytes))
            ):
                return self.encode(value)
        except ValueError, TooLarge:  # the caller's own conversion names the fault, such as a cycle
            pass
        return None


def _has_only_plain_types(value: Any, max_depth: int, budget: SizeBudget) -> bool:
    """Check one level of nesting at a time, so that all loops run in C. Raises TooLarge."""
    level, items = [value], 0
    for _ in range(max_depth):
        types = list(map(type, level))
        found = set(types)
        if not found <= _PLAIN_TYPES:
            return False
        children: list[Any] = []
        for kind in found & _UNBOUNDED_TYPES:
            values = level if len(found) == 1 else list(compress(level, map(is_, types, repeat(kind))))
            if kind not in _CONTAINER_TYPES:
                _spend_on_scalars(values, kind, budget)
                continue
            items += (count := sum(map(len, values)))
            budget.spend(COST_PER_VALUE * count)
            if items > MAX_ITEMS or (kind is dict and not _has_only_string_keys(values, budget)):
                return False
            children += chain.from_iterable(map(dict.values, values) if kind is dict else values)
        if found.isdisjoint(_CONTAINER_TYPES):
            return True
        level = children
    return False


def _spend_on_scalars(values: list[Any], kind: type, budget: SizeBudget) -> None:
    if kind is str:
        budget.spend(sum(map(len, values)))
    elif kind is int:
        budget.spend(sum(map(int.bit_length, values)) // BITS_PER_DIGIT)
    else:
        for value in values:  # one at a time, because making a Decimal's string takes as long as it is
            budget.spend(len(str(value)))


def _has_only_string_keys(dicts: list[dict[Any, Any]], budget: SizeBudget) -> bool:
    keys = list(chain.from_iterable(dicts))
    if not set(map(type, keys)) <= {str}:
        return False
    budget.spend(sum(map(len, keys)))
    return True


logger = get_logger("jobs")

#: The maximum nesting depth of lists and dicts in one argument.
MAX_DEPTH = 100

#: An integer of more bits has more than 4,300 digits, and Python refuses to read it back.
LARGEST_INTEGER_BITS = 14_284

_OUTPUT_REMEDY = (
    "Return JSON, which may hold dates, times, durations, Decimals, UUIDs and lazy strings: for example a "
    "model instance's primary key, or a list in place of a set. The job is not retried, because that would "
    "repeat its work."
)

#: The types that Django's JSON encoder turns into strings.
_STRINGIFIED_TYPES = (date, time, timedelta, Decimal, UUID, Promise)


class UnstorableText(ValueError):
    """A string has a NUL or a lone surrogate. Only outputs and results may have those."""

    remedy = "Remove that character, or encode the text first, for example with base64."


class EncodedOutput(NamedTuple):
    """A handler's output that is already JSON text. Its size has not been checked."""

    text: str


def encode_output(where: str, value: Any) -> str:
    """Encode a handler's return value as JSON. ``where`` names the handler in error messages.

    Raises InvalidOutput as ``output_to_text`` does, and above ``BACKWAVE["MAX_OUTPUT"]`` bytes.
    """
    max_bytes = conf.size_in_bytes("MAX_OUTPUT")
    text = value.text if type(value) is EncodedOutput else output_to_text(where, value, max_bytes=max_bytes)
    return _check_size(text, f"The output of {where}", "MAX_OUTPUT", InvalidOutput, max_bytes)


def encode_mark_result(where: str, value: Any) -> str:
    """Encode the result of a step or ``once()`` block as JSON, by the same rules as a handler's output."""
    text = output_to_text(where, value, "the result")
    return _check_size(text, f"The result of {where}", "MAX_OUTPUT", InvalidOutput)


def encode_event(value: Any) -> str:
    """Encode an event's value as JSON, in the same way as an output. Raises InvalidEvent."""
    max_bytes = conf.size_in_bytes("MAX_OUTPUT")
    try:
        plain = to_plain_json(value, convert=True, budget=SizeBudget(max_bytes))
    except TooLarge:
        raise InvalidEvent(_far_too_large_message("The event's value", max_bytes)) from None
    except Exception as error:  # evaluating a lazy object runs project code, which may raise anything
        remedy = remedy_for(error, "Send JSON, such as a primary key.")
        raise InvalidEvent(f"{error} in the event's value. {remedy}") from error
    return encode_within_limit(plain, "The event's value", "MAX_OUTPUT", InvalidEvent)


def remedy_for(error: BaseException, otherwise: str) -> str:
    """Return the advice for a refused value. Advice about types wouldn't help with a refused character."""
    return error.remedy if isinstance(error, UnstorableText) else otherwise


def output_to_text(where: str, value: Any, label: str = "the output", *, max_bytes: int | None = None) -> str:
    """Encode a handler's output as ``DjangoJSONEncoder`` does. Raises InvalidOutput.

    An output that is far above ``MAX_OUTPUT`` is refused here. The caller checks the exact size, and may
    pass the setting's value as ``max_bytes``.
    """
    max_bytes = conf.size_in_bytes("MAX_OUTPUT") if max_bytes is None else max_bytes
    try:
        return escape_surrogates(
            _plain_encoder.encode_if_plain(value, max_bytes)
            or encode_json(to_plain_json(value, convert=True, any_text=True, budget=SizeBudget(max_bytes)))
        )
    except TooLarge:
        raise InvalidOutput(_far_too_large_message(f"{label.capitalize()} of {where}", max_bytes)) from None
    except Exception as error:  # evaluating a lazy object runs project code, which may raise anything
        raise InvalidOutput(f"{error} in {label} of {where}. {_OUTPUT_REMEDY}") from error


def _far_too_large_message(what: str, max_bytes: int) -> str:
    return f"{what} is far more than {max_bytes:,} bytes of JSON. {_size_remedy('MAX_OUTPUT')}"


def _size_remedy(setting: str) -> str:
    return f"Store the data elsewhere and hand over its key, or raise BACKWAVE[{setting!r}]."


def to_plain_json(
    value: Any,
    depth: int = 0,
    *,
    convert: bool = False,
    any_text: bool = False,
    budget: SizeBudget | None = None,
) -> Any:
    """Convert a value to plain JSON types. Containers are copied, and scalars are returned unchanged.

    ``convert``: also accept the types that ``DjangoJSONEncoder`` supports. ``any_text``: also accept NUL and
    lone surrogates. The caller must then pass the JSON text through ``escape_surrogates``.
    Raises ValueError or TypeError for other values. The message is a noun phrase, which callers extend.
    Raises TooLarge once ``budget`` is used up.
    """
    kind = type(value)  # not isinstance(), which sees a lazy object as the type that it wraps
    if value is None or kind is bool:
        return value
    if issubclass(kind, str):
        text = value
    elif issubclass(kind, int | float):
        return _check_json_number(value, budget)
    elif issubclass(kind, bytes):
        text = _decode_utf8(value)
    elif isinstance(value, Mapping | Sequence) and not isinstance(value, str | bytes):
        return _container_to_json(value, depth, convert=convert, any_text=any_text, budget=budget)
    elif convert and isinstance(value, _STRINGIFIED_TYPES):
        text = _stringify(value)
    elif convert and issubclass(kind, LazyObject):
        # The isinstance() calls above have made the lazy object load its value, so ``_wrapped`` is set.
        return to_plain_json(value._wrapped, depth, convert=True, any_text=any_text, budget=budget)
    else:
        raise TypeError(f"Unsupported type {kind.__qualname__} ({short_repr(value)})")
    return _check_text(text, any_text, budget)


def _check_text(text: str, any_text: bool, budget: SizeBudget | None) -> str:
    if budget is not None:
        budget.spend(len(text))
    return text if any_text else check_storable_string(text)


def _container_to_json(
    value: Mapping[Any, Any] | Sequence[Any],
    depth: int,
    *,
    convert: bool,
    any_text: bool,
    budget: SizeBudget | None,
) -> Any:
    check_container_conversion(value)
    check_depth(depth)
    if budget is not None:
        try:
            budget.spend(COST_PER_VALUE * len(value))
        except OverflowError:  # from len() of a huge range
            raise TooLarge from None
    if not isinstance(value, Mapping):
        return [
            to_plain_json(item, depth + 1, convert=convert, any_text=any_text, budget=budget)
            for item in value
        ]
    name, plain = stringify_key if convert else check_dict_key, {}
    for key, item in value.items():
        text = name(key, any_text=any_text)
        if budget is not None:
            budget.spend(len(text))
        plain[text] = to_plain_json(item, depth + 1, convert=convert, any_text=any_text, budget=budget)
    check_no_key_collision(plain, value)
    return plain


def check_container_conversion(value: Mapping[Any, Any] | Sequence[Any]) -> None:
    """Raise TypeError for a ``MultiValueDict`` with a repeated key, which would lose values as JSON.

    Log a warning for containers that are stored in a surprising form, such as a bytearray as a list.
    """
    if isinstance(value, MultiValueDict) and any(len(values) > 1 for _, values in value.lists()):
        raise TypeError(
            f"Unsupported type {type(value).__qualname__} ({short_repr(value)}; "
            "only the last value of a repeated key would be kept: use dict(value.lists()), or value.dict())"
        )
    if isinstance(value, MultiValueDict | bytearray | memoryview):
        warn_once(
            logger,
            "action=value_converted type=%s: %s",
            type(value).__qualname__,
            "it is stored as a dict, but refused if a key repeats. Use dict(value.lists()), or value.dict()"
            if isinstance(value, MultiValueDict)
            else "it is stored as a list with an item for each byte. Decode it, or use base64",
        )


def check_depth(depth: int) -> None:
    """Raise ValueError if containers are nested too deeply. This also catches circular references."""
    if depth >= MAX_DEPTH:
        raise ValueError(f"Lists or dicts nested deeper than {MAX_DEPTH} levels")


def check_no_key_collision(plain: Mapping[str, Any], value: Mapping[Any, Any]) -> None:
    """Raise ValueError if two keys of ``value`` became the same string in its copy ``plain``."""
    if len(plain) < len(value):
        raise ValueError(f"Dict keys that become the same string ({short_repr(value)})")


def to_base_type(value: str | float) -> str | float:
    """Convert a subclass of str, int or float to its base type, as JSON does. An enum gives its value."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, bool):
        return value
    return int.__int__(value) if isinstance(value, int) else float.__float__(value)


def _stringify(value: Any) -> str:
    if isinstance(value, time) and value.utcoffset() is not None:
        raise ValueError(f"Time of day with a time zone ({short_repr(value)})")
    return str(DjangoJSONEncoder().default(value))


_plain_encoder = PlainJSONEncoder(max_depth=MAX_DEPTH, stringify=_stringify)


def stringify_key(key: Any, *, any_text: bool = False) -> str:
    """Convert a dict key to the string under which an output stores it."""
    plain = to_plain_json(key, convert=True, any_text=any_text)
    if plain is None or isinstance(plain, int | float):
        return encode_json(plain)
    return check_dict_key(plain, any_text=any_text)


def encode_within_limit(
    value: Any, what: str, setting: str, error_class: type[InvalidJob], max_bytes: int | None = None
) -> str:
    """Encode a value as JSON, and raise ``error_class`` if the result is longer than ``max_bytes``.

    ``max_bytes`` defaults to the value of the BACKWAVE setting that ``setting`` names.
    """
    try:
        text = encode_json(value)
    except ValueError as error:  # the process has lowered Python's limit on the digits of an integer
        kind = InvalidArguments if error_class is InvalidJob else error_class
        raise kind(f"{what} is not JSON: {error}.") from None
    return _check_size(text, what, setting, error_class, max_bytes)


def _check_size(
    text: str, what: str, setting: str, error_class: type[InvalidJob], max_bytes: int | None = None
) -> str:
    size = len(text) if text.isascii() else len(text.encode())
    if size > (max_bytes := conf.size_in_bytes(setting) if max_bytes is None else max_bytes):
        raise error_class(
            f"{what} is {size:,} bytes of JSON, more than {max_bytes:,}. {_size_remedy(setting)}"
        )
    return text


def check_storable_string(value: str) -> str:
    """Return a string that every database can store. Raises UnstorableText."""
    if "\0" in value:
        raise UnstorableText(f"NUL character ({short_repr(value)})")
    if not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            raise UnstorableText(f"Lone surrogate ({short_repr(value)})") from None
    return value


def _check_json_number(value: float, budget: SizeBudget | None) -> float:
    if isinstance(value, int):
        if value.bit_length() > LARGEST_INTEGER_BITS:
            raise ValueError(f"Integer of {value.bit_length():,} bits (at most {LARGEST_INTEGER_BITS:,})")
        if budget is not None:
            budget.spend(value.bit_length() // BITS_PER_DIGIT)
    elif not math.isfinite(value):
        raise ValueError(f"Number that is not valid JSON ({short_repr(value)})")
    return value


def check_dict_key(key: Any, *, any_text: bool = False) -> str:
    """Validate that a dict key is a storable string, and return it. Raises TypeError or ValueError."""
    if not issubclass(type(key), str):
        raise TypeError(f"Dict key that is not a string ({short_repr(key)})")
    return key if any_text else check_storable_string(key)


def _decode_utf8(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise ValueError(f"Bytes that are not UTF-8 ({short_repr(value)})") from None
