"""The stored form of a call, in which a tag such as ``{"$date": "2026-03-01"}`` stands for a value.

Tags are interpreted only in a payload that is marked as *typed*, by storing its ``kwargs`` as
``["typed/1", {...}]``. So a dict in a payload without that marker is never mistaken for a tag.
"""

from typing import Any, NamedTuple

from django_backwave.core.text.jsontext import decode_json

TYPED = "typed/1"

ROW = "$row"
ENUM = "$enum"
OBJECT = "$object"

#: Wraps a user's dict that would otherwise be mistaken for a type tag.
DICT = "$dict"

#: The tags of the collections that JSON lacks.
COLLECTIONS: dict[type, str] = {tuple: "$tuple", set: "$set", frozenset: "$frozenset"}


class Tagged(dict[str, Any]):
    """A dict that is a type tag, such as ``{"$date": "2026-03-01"}``, and not a user's dict with those keys.

    ``result.args`` contains such dicts. If they are passed to another enqueue, that job gets the original
    values, or RowGone for a deleted row. To pass them as plain data, use ``json.dumps(result.args)``.
    """

    __slots__ = ()


class Call(NamedTuple):
    """The arguments of a call. ``typed`` is true if they contain type tags."""

    args: list[Any]
    kwargs: dict[str, Any]
    typed: bool = False

    def to_payload(self) -> dict[str, Any]:
        """Return the call as the JSON of a payload."""
        if self.typed:
            return {"args": escape_tags(self.args), "kwargs": [TYPED, escape_tags(self.kwargs)]}
        return {"args": self.args, "kwargs": self.kwargs}


def parse_payload(payload: str) -> Call:
    """Parse a payload's JSON into a call. Raises ValueError or RecursionError if it is malformed."""
    stored = decode_json(payload)
    if type(stored) is dict:
        read = unescape_payload(stored) if (typed := payload_has_type_tags(stored)) else stored
        args, kwargs = read.get("args"), read.get("kwargs")
        if type(args) is list and type(kwargs) is dict:
            return Call(args, kwargs, typed)
    raise ValueError('it is not {"args": [...], "kwargs": {...}}')


def payload_has_type_tags(stored: Any) -> bool:
    """Whether a payload's JSON has the marker which says that its arguments contain type tags."""
    kwargs = stored.get("kwargs") if type(stored) is dict else None
    return type(kwargs) is list and len(kwargs) == 2 and kwargs[0] == TYPED


def unescape_payload(stored: Any) -> Any:
    """Remove the "typed/1" marker from a payload's JSON, and turn its type tags into ``Tagged`` dicts."""
    if not payload_has_type_tags(stored):
        return stored
    try:
        return stored | {
            "args": unescape_tags(stored.get("args")),
            "kwargs": unescape_tags(stored["kwargs"][1]),
        }
    except RecursionError:  # no enqueue writes such deep nesting; the undecoded payload is rejected later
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
    """Prepare a value for storage: wrap each user's dict that looks like a type tag in ``{"$dict": ...}``."""
    if isinstance(value, list):
        return [escape_tags(each) for each in value]
    if not isinstance(value, dict):
        return value
    plain = {key: escape_tags(each) for key, each in value.items()}
    return {DICT: plain} if type(value) is not Tagged and _looks_like_type_tag(value) else plain


def unescape_tags(value: Any) -> Any:
    """Reverse ``escape_tags``: turn type tags into ``Tagged``, and unwrap the user's dicts."""
    if type(value) is list:
        return [unescape_tags(each) for each in value]
    if type(value) is not dict:
        return value
    wraps = len(value) == 1 and type(value.get(DICT)) is dict
    items = {key: unescape_tags(each) for key, each in (value[DICT] if wraps else value).items()}
    return Tagged(items) if not wraps and _looks_like_type_tag(value) else items


def _looks_like_type_tag(value: dict[str, Any]) -> bool:
    # Check every key, so that a tag with an extra key is reported as damaged and not passed on as a dict.
    return any(key.startswith("$") for key in value)
