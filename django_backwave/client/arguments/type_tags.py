"""The stored form of a call, in which a tag such as ``{"$date": "2026-03-01"}`` stands for a value.

Tags are interpreted only in a *typed* call, whose ``kwargs`` are stored as ``["typed/1", {...}]``. Release
0.2 never wrote that form, so old rows are never misread, and 0.2 workers report such a job as unroutable.
"""

from typing import Any, NamedTuple

from django_backwave.core.jsontext import decode_json

TYPED = "typed/1"

ROW = "$row"
ENUM = "$enum"
OBJECT = "$object"

#: Wraps a user's dict that would otherwise be mistaken for a type tag.
DICT = "$dict"

#: The tags of the collections that JSON lacks.
COLLECTIONS: dict[type, str] = {tuple: "$tuple", set: "$set", frozenset: "$frozenset"}


class Tagged(dict[str, Any]):
    """A type tag with its content. The subclass distinguishes it from a user's dict with the same keys.

    A job that is enqueued with another job's ``result.args`` therefore gets the original values, or RowGone
    for a deleted row. To pass the arguments as plain data, use ``json.dumps(result.args)``.
    """

    __slots__ = ()


class Call(NamedTuple):
    """The arguments of a call. ``typed`` is true if they contain type tags."""

    args: list[Any]
    kwargs: dict[str, Any]
    typed: bool = False

    def stored(self) -> dict[str, Any]:
        """Return the call as the JSON of a payload."""
        if self.typed:
            return {"args": escape_tags(self.args), "kwargs": [TYPED, escape_tags(self.kwargs)]}
        return {"args": self.args, "kwargs": self.kwargs}


def parse_payload(payload: str) -> Call:
    """Parse a payload's JSON into a call. Raises ValueError or RecursionError if it is malformed."""
    stored = decode_json(payload)
    if type(stored) is dict:
        read = unescape_call(stored) if (typed := is_typed(stored)) else stored
        args, kwargs = read.get("args"), read.get("kwargs")
        if type(args) is list and type(kwargs) is dict:
            return Call(args, kwargs, typed)
    raise ValueError('it is not {"args": [...], "kwargs": {...}}')


def is_typed(stored: Any) -> bool:
    """Whether the JSON of a payload is a typed call."""
    kwargs = stored.get("kwargs") if type(stored) is dict else None
    return type(kwargs) is list and len(kwargs) == 2 and kwargs[0] == TYPED


def unescape_call(stored: Any) -> Any:
    """Return the JSON of a payload with a dict for ``kwargs``, and its tags as ``Tagged``."""
    if not is_typed(stored):
        return stored
    try:
        return stored | {
            "args": unescape_tags(stored.get("args")),
            "kwargs": unescape_tags(stored["kwargs"][1]),
        }
    except RecursionError:  # no enqueue nests this deeply; left undecoded, the payload is rejected later
        return stored


def has_tags(value: Any) -> bool:
    """Whether there is a ``Tagged`` anywhere in a JSON value."""
    pending = [value]
    while pending:
        item = pending.pop()
        kind = type(item)
        if kind is Tagged:
            return True
        if kind is dict:
            pending += item.values()
        elif kind is list:
            pending += item
    return False


def escape_tags(value: Any) -> Any:
    """Return JSON in which tags are plain dicts, and dicts that look like tags are wrapped."""
    if isinstance(value, list):
        return [escape_tags(each) for each in value]
    if not isinstance(value, dict):
        return value
    plain = {key: escape_tags(each) for key, each in value.items()}
    return {DICT: plain} if type(value) is not Tagged and _looks_tagged(value) else plain


def unescape_tags(value: Any) -> Any:
    """Reverse ``escape_tags``: turn type tags into ``Tagged``, and unwrap the user's dicts."""
    if type(value) is list:
        return [unescape_tags(each) for each in value]
    if type(value) is not dict:
        return value
    wraps = len(value) == 1 and type(value.get(DICT)) is dict
    items = {key: unescape_tags(each) for key, each in (value[DICT] if wraps else value).items()}
    return Tagged(items) if not wraps and _looks_tagged(value) else items


def _looks_tagged(value: dict[str, Any]) -> bool:
    # Check every key, so that a tag with an extra key is reported as damaged and not passed on as a dict.
    return any(key.startswith("$") for key in value)
