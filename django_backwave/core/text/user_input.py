"""Parses names, numbers and job ids as people type and paste them."""

import ast
import re
import unicodedata
from collections.abc import Collection, Iterable
from contextlib import suppress
from difflib import get_close_matches
from typing import NamedTuple
from uuid import UUID

from django_backwave.core.bounds import QUEUE_LENGTH

#: The number of characters at the end of an id that lists show.
SHORT_ID_LENGTH = 8

_QUOTES = "\"'`\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb\u2039\u203a"

#: Zero-width joiners and non-joiners. Unlike other invisible characters they are kept inside a name, because
#: they are part of the spelling of Persian words and of emoji.
_JOINERS = "\u200c\u200d"

_ID = re.compile(r"(?<![0-9a-f])[0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12}(?![0-9a-f])")

#: Matches a short job id in pasted text, but not after a colon: a worker's name in a log line also ends in a
#: colon and hex digits.
_SHORT_ID = re.compile(rf"(?<![\w:-])[0-9a-f]{{{SHORT_ID_LENGTH}}}(?![\w:-])")

_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}\.\d{3}")


class TypedName(NamedTuple):
    """A queue or job name that a user typed. For an unknown name, it holds the most similar known one."""

    text: str
    known: bool
    nearest: str | None = None


def as_plain_string(value: object) -> str:
    """Return a value as a plain string. For a ``(str, Enum)`` member, return its value and not its name."""
    return str.__str__(value) if issubclass(type(value), str) else str(value)


def look_up_typed_name(typed: str, known: Collection[str]) -> TypedName:
    """Look up a name that a user typed. Unless it matches exactly, strip quotes and spaces first."""
    return look_up_exact_name(typed if typed in known else clean_input(typed), known)


def look_up_exact_name(text: str, known: Collection[str]) -> TypedName:
    """Look a name up exactly as given. If it is not ``known``, suggest the most similar known name."""
    return TypedName(text, True) if text in known else TypedName(text, False, nearest_name(text, known))


def clean_input(typed: str) -> str:
    """Remove invisible characters, and the spaces and quotes around a string."""
    text = "".join(each for each in typed if each in _JOINERS or unicodedata.category(each) != "Cf")
    return text.strip(_QUOTES + _JOINERS + "".join(filter(str.isspace, set(text))))


def unquote_printed_name(text: str) -> str:
    """Undo the quoting with which a name is printed if it has outer spaces or control characters."""
    if text.startswith(("'", '"')):
        with suppress(SyntaxError, ValueError, TypeError):
            name = ast.literal_eval(text)
            if (
                isinstance(name, str)
                and repr(name) == text
                and (name != name.strip() or not name.isprintable())
            ):
                return name
    return text


def nearest_name(text: str, known: Collection[str]) -> str | None:
    """Return the known name that was probably meant.

    Use this only for names that a programmer chose. Similar tenants, tags or time zones are usually distinct.
    """
    # People often leave out the module of a job name.
    spellings = {each.rpartition(".")[2].casefold(): each for each in sorted(known)}
    spellings |= {each.casefold(): each for each in sorted(known)}
    return next((spellings[each] for each in get_close_matches(text.casefold(), spellings, n=1)), None)


def split_queues(text: str) -> list[str]:
    """Split a comma-separated list of queues, leaving out parts that are not valid queue names."""
    return [part.strip() for part in text.split(",") if is_valid_queue_name(clean_input(part))]


def is_valid_queue_name(text: str) -> bool:
    """Whether a string can be stored in the queue column."""
    return 0 < len(text) <= QUEUE_LENGTH and "\0" not in text


def without_comma_lists(queues: Iterable[str]) -> list[str]:
    """Return a worker's queues for display, without redundant comma-separated names.

    ``--queue a,b`` serves "a", "b" and a queue literally named "a,b". Only the first two are shown.
    """
    names = list(queues)
    parts = {name: set(map(clean_input, split_queues(name))) for name in names}
    return [name for name in names if not (parts[name] and parts[name] <= set(names) - {name})]


def thousands_separator_advice(text: str) -> str | None:
    """Return advice on writing a number such as ``3.600`` unambiguously; None for any other string.

    In many languages the point separates thousands, but BackWave reads it as a decimal point.
    """
    number = text.strip()
    if not _THOUSANDS.fullmatch(number):
        return None
    fraction = f"{number}0" if number[-1] != "0" else f"{float(number):g}"
    return f"Write {number.replace('.', '')} if the point separates thousands, or else {fraction}."


def ambiguous_number_warning(text: str, unit: str) -> str | None:
    """Return a warning that says how a number such as ``3.600`` was read; None for any other text."""
    advice = thousands_separator_advice(text)
    if advice is None:
        return None
    unit = unit.removesuffix("s") if float(text) == 1 else unit
    return f"{text!r} is read with a decimal point, as {float(text):g} {unit}. {advice}"


def find_job_ids(pasted: str) -> tuple[set[UUID], set[str]]:
    """Return the full job ids and the short job ids that a pasted string contains."""
    text = clean_input(pasted).lower()
    return set(map(UUID, _ID.findall(text))), set(_SHORT_ID.findall(_ID.sub(" ", text)))
