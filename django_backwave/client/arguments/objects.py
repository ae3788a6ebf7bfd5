"""Takes enums, dataclasses, named tuples and pydantic models apart, and puts them together again.

No ``__init__``, ``__post_init__`` or validator runs: they have run once, and could change a value twice.
pydantic is recognised by its attributes, and never imported.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from enum import Enum, Flag
from functools import cached_property, partial
from typing import Any

from django_backwave.client.payload import shown

#: Makes the default of a field. None stands for a required field.
type Default = Callable[[], Any] | None


def is_pydantic(kind: type) -> bool:
    """Whether a class is a model of pydantic 2."""
    return hasattr(kind, "__pydantic_fields_set__") and hasattr(kind, "model_construct")


def is_named_tuple(kind: type) -> bool:
    """Whether ``namedtuple`` or ``NamedTuple`` made a class."""
    return issubclass(kind, tuple) and hasattr(kind, "_field_defaults")


def is_declarable(kind: Any) -> bool:
    """Whether this is a class that a job can declare."""
    if not isinstance(kind, type):
        return False
    has_fields = dataclasses.is_dataclass(kind) or is_pydantic(kind) or is_named_tuple(kind)
    return has_fields or issubclass(kind, Enum)


def passes_as_json(kind: type) -> bool:
    """Whether Django's tasks take the instances of a class, as a string, a number, a list or a dict."""
    return issubclass(kind, str | int | float | bytes | Mapping | Sequence)


def member_content(member: Enum) -> Any:
    """Return a member's name, since a new member shifts the values of ``auto()``; of flags the value."""
    if isinstance(member, Flag):
        return member.value
    if type(member).__members__.get(member._name_) is not member:
        raise TypeError(f"Value that is no member of {type(member).__qualname__} ({shown(member)})")
    return member._name_


def member_of(kind: type[Enum], content: Any) -> Enum:
    """Undo ``member_content``. Raises LookupError or ValueError."""
    if not issubclass(kind, Flag):
        if content in kind.__members__:
            return kind.__members__[content]
    elif type(content) is int and type(flags := kind(content)) is kind and flags.value == content:
        return flags
    raise LookupError(f"{kind.__qualname__} has no member {shown(content)}")


def fields_of(kind: Any) -> dict[str, Default]:
    """Return the fields of a class that is no enum."""
    if is_pydantic(kind):
        return {name: _pydantic_default(field) for name, field in kind.model_fields.items()}
    if is_named_tuple(kind):
        given = kind._field_defaults
        return {name: partial(given.get, name) if name in given else None for name in kind._fields}
    return {field.name: _dataclass_default(field) for field in dataclasses.fields(kind)}


def _pydantic_default(field: Any) -> Default:
    if field.default_factory is not None:
        factory: Default = field.default_factory
        return factory
    is_required = type(field.default).__name__ == "PydanticUndefinedType"
    return None if is_required else partial(deepcopy, field.default)


def _dataclass_default(field: dataclasses.Field[Any]) -> Default:
    if type(field.default).__module__ == "pydantic.fields":
        return _pydantic_default(field.default)
    if field.default is not dataclasses.MISSING:
        return lambda: field.default
    return None if field.default_factory is dataclasses.MISSING else field.default_factory


def state_of(value: Any) -> list[Any]:
    """Return what ``built`` takes after the class. Raises TypeError if that would lose something."""
    kind = type(value)
    names = fields_of(kind)
    if unset := [name for name in names if not hasattr(value, name)]:
        raise TypeError(f"{kind.__qualname__} without a value for {', '.join(unset)} (set every field)")
    if more := _other_attributes(value) - names.keys():
        raise TypeError(
            f"{kind.__qualname__} with attributes that are no fields ({', '.join(sorted(more))}; make them "
            "fields, for example with field(init=False), or cached properties)"
        )
    fields = {name: getattr(value, name) for name in names}
    if is_pydantic(kind):
        private = [value.__pydantic_private__] if value.__pydantic_private__ else []
        return [fields | (value.model_extra or {}), sorted(value.model_fields_set), *private]
    if not is_named_tuple(kind):
        _blank(kind)
    return [fields]


def _other_attributes(value: Any) -> set[str]:
    kind = type(value)
    names = set(getattr(value, "__dict__", ()))
    for base in kind.__mro__:
        slots = vars(base).get("__slots__", ())
        names |= {name for name in ([slots] if isinstance(slots, str) else slots) if hasattr(value, name)}
    own = (name for name in names if not (name.startswith("__") and name.endswith("__")))
    return {name for name in own if not isinstance(getattr(kind, name, None), cached_property)}


def _blank(kind: type) -> Any:
    try:
        return object.__new__(kind)
    except TypeError:
        raise TypeError(
            f"{kind.__qualname__} that extends a built-in type (its fields don't hold all of it; keep that "
            "part in a field)"
        ) from None


def built(kind: Any, fields: dict[str, Any], *more: Any) -> Any:
    """Undo ``state_of``. A field that the class has got since then takes its default."""
    if is_pydantic(kind):
        return _built_model(kind, fields, *more)
    if more:
        raise TypeError(f"{kind.__qualname__} is no pydantic model")
    values = _completed(kind, fields)
    if is_named_tuple(kind):
        return tuple.__new__(kind, values.values())
    value = _blank(kind)
    for name, each in values.items():
        object.__setattr__(value, name, each)  # it may be frozen
    return value


def _completed(kind: type, fields: dict[str, Any]) -> dict[str, Any]:
    known, values = fields_of(kind), {}
    if gone := fields.keys() - known.keys():
        raise TypeError(f"{kind.__qualname__} has no field {shown(min(gone))}")
    for name, default in known.items():
        if name in fields:
            values[name] = fields[name]
        elif default is not None:
            values[name] = default()
        else:
            raise TypeError(f"the field {name!r} of {kind.__qualname__} is not stored, and has no default")
    return values


def _built_model(
    kind: Any, fields: dict[str, Any], given: list[str] | None = None, private: dict[str, Any] | None = None
) -> Any:
    """Build a pydantic model as unpickling does. ``model_construct`` would run ``model_post_init``."""
    extra = None
    if kind.model_config.get("extra") == "allow":
        extra = {name: each for name, each in fields.items() if name not in kind.model_fields}
    values = _completed(kind, {name: each for name, each in fields.items() if name not in (extra or ())})
    names = list(fields) if given is None else given
    if type(names) is not list or not all(type(name) is str for name in names):
        raise TypeError(f"the names of the fields that were set in {kind.__qualname__} are damaged")
    value = kind.__new__(kind)
    value.__setstate__(
        {
            "__dict__": values,
            "__pydantic_extra__": extra,
            "__pydantic_fields_set__": set(names),
            "__pydantic_private__": _private(kind, {} if private is None else private),
        }
    )
    return value


def _private(kind: Any, stored: dict[str, Any]) -> dict[str, Any] | None:
    known = kind.__private_attributes__
    if gone := stored.keys() - known.keys():
        raise TypeError(f"{kind.__qualname__} has no private attribute {shown(min(gone))}")
    defaults = {name: _pydantic_default(each) for name, each in known.items() if name not in stored}
    return stored | {name: default() for name, default in defaults.items() if default} if known else None
