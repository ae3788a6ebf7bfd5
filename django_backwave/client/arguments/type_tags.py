"""The stored form of a call, in which a tag such as ``{"$date": "2026-03-01"}`` stands for a value.

Tags count only in a *typed* call, whose ``kwargs`` are stored as ``["typed/1", {...}]``. Release 0.2 never
wrote that form, so no older row is taken for it, and its workers hand such a job back as unroutable.
"""

from typing import Any, NamedTuple

from django_backwave.core.jsontext import decode_json

TYPED = "typed/1"

ROW, ENUM, OBJECT = "$row", "$enum", "$object"

#: Wraps a user's dict that would be taken for a tag.
DICT = "$dict"

#: The tags of the collections that JSON lacks.
COLLECTIONS: dict[type, str] = {tuple: "$tuple", set: "$set", frozenset: "$frozenset"}


class Tagged(dict[str, Any]):
    """A tag with its content. It is JSON, but its class tells it from a user's dict that looks the same.

    So a job that is given another's ``result.args`` gets the original values, and RowGone for a deleted row.
    To pass them as plain data, use ``json.dumps(result.args)``.
    """

    __slots__ = ()


class Call(NamedTuple):
    """The arguments of a call. ``typed``: there are tags among them."""

    args: list[Any]
    kwargs: dict[str, Any]
    typed: bool = False

    def stored(self) -> dict[str, Any]:
        """Return the call as the JSON of a payload."""
        if self.typed:
            return {"args": escaped(self.args), "kwargs": [TYPED, escaped(self.kwargs)]}
        return {"args": self.args, "kwargs": self.kwargs}


def call_in(payload: str) -> Call:
    """Return the call in a payload's text. Raises ValueError or RecursionError if there is none."""
    stored = decode_json(payload)
    if type(stored) is dict:
        read = read_call(stored) if (typed := is_typed(stored)) else stored
        args, kwargs = read.get("args"), read.get("kwargs")
        if type(args) is list and type(kwargs) is dict:
            return Call(args, kwargs, typed)
    raise ValueError('it is not {"args": [...], "kwargs": {...}}')


def is_typed(stored: Any) -> bool:
    """Whether the JSON of a payload is a typed call."""
    kwargs = stored.get("kwargs") if type(stored) is dict else None
    return type(kwargs) is list and len(kwargs) == 2 and kwargs[0] == TYPED


def read_call(stored: Any) -> Any:
    """Return the JSON of a payload with a dict for ``kwargs``, and its tags as ``Tagged``."""
    if not is_typed(stored):
        return stored
    try:
        return stored | {"args": unescaped(stored.get("args")), "kwargs": unescaped(stored["kwargs"][1])}
    except RecursionError:  # no enqueue wrote it, and like this no reader takes it for a call
        return stored


def has_tags(value: Any) -> bool:
    """Whether there is a ``Tagged`` anywhere in a JSON value."""
    left = [value]
    while left:
        if (kind := type(each := left.pop())) is Tagged:
            return True
        left += each.values() if kind is dict else each if kind is list else ()
    return False


def escaped(value: Any) -> Any:
    """Return JSON in which tags are plain dicts, and dicts that look like tags are wrapped."""
    if isinstance(value, list):
        return [escaped(each) for each in value]
    if not isinstance(value, dict):
        return value
    plain = {key: escaped(each) for key, each in value.items()}
    return {DICT: plain} if type(value) is not Tagged and _looks_tagged(value) else plain


def unescaped(value: Any) -> Any:
    """Undo ``escaped``."""
    if type(value) is list:
        return [unescaped(each) for each in value]
    if type(value) is not dict:
        return value
    wraps = len(value) == 1 and type(value.get(DICT)) is dict
    items = {key: unescaped(each) for key, each in (value[DICT] if wraps else value).items()}
    return Tagged(items) if not wraps and _looks_tagged(value) else items


def _looks_tagged(value: dict[str, Any]) -> bool:
    # Any key counts, so that a tag which got a second key is found damaged, and not passed on as a dict.
    return any(key.startswith("$") for key in value)
