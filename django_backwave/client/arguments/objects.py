"""Serialises and rebuilds enums, dataclasses, named tuples and pydantic models.

Rebuilding skips ``__init__``, ``__post_init__``, setters and validators: they have already run once, and
could change a value a second time.
pydantic is recognised by its attributes, and never imported.
"""

import dataclasses
import inspect
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from enum import Enum, Flag, ReprEnum
from functools import partial, reduce
from operator import or_
from typing import Any

from django_backwave.base.reprs import short_repr
from django_backwave.client.arguments import attributes

#: A function that returns a field's default, or None if the field is required.
type Default = Callable[[], Any] | None


def is_pydantic(cls: type) -> bool:
    """Whether a class is a model of pydantic 2."""
    return hasattr(cls, "__pydantic_fields_set__") and hasattr(cls, "model_construct")


def is_named_tuple(cls: type) -> bool:
    """Whether ``namedtuple`` or ``NamedTuple`` made a class."""
    return issubclass(cls, tuple) and hasattr(cls, "_field_defaults")


def is_enum_or_data_class(cls: Any) -> bool:
    """Whether this is an enum, dataclass, named tuple or pydantic model class, which jobs may take."""
    if not isinstance(cls, type):
        return False
    has_fields = dataclasses.is_dataclass(cls) or is_pydantic(cls) or is_named_tuple(cls)
    return has_fields or issubclass(cls, Enum)


def is_json_compatible_class(cls: type) -> bool:
    """Whether Django's tasks framework accepts instances of this class as a string, number, list or dict."""
    return issubclass(cls, str | int | float | bytes | Mapping | Sequence)


def encode_enum_member(member: Enum) -> str:
    """Return an enum member's name. Combined flags give their names joined, as in ``READ|WRITE``.

    Names are stored instead of values, because adding a member can change the values that ``auto()`` gives.
    """
    cls = type(member)
    if isinstance(member, Flag):
        return _flag_names(member)
    if cls.__members__.get(member._name_) is not member:
        raise TypeError(f"Value that is no member of {cls.__qualname__} ({short_repr(member)})")
    return member._name_


def _flag_names(flags: Flag) -> str:
    names, bits = [], 0
    # Prefer single flags to named combinations such as ALL, which a later deploy may extend with more flags.
    for name, each in sorted(type(flags).__members__.items(), key=lambda item: item[1].value.bit_count()):
        if each in flags and each.value & ~bits:
            names.append(name)
            bits |= each.value
    if bits != flags.value:
        raise TypeError(
            f"Flags with bits that have no name ({short_repr(flags)}; name them, or pass the value)"
        )
    return "|".join(sorted(names))


def decode_enum_member(cls: type[Enum], content: str) -> Enum:
    """Return the enum member or flags with a stored name. Raises LookupError."""
    if issubclass(cls, Flag):
        return reduce(or_, (_member_by_name(cls, name) for name in content.split("|") if content), cls(0))
    return _member_by_name(cls, content)


def _member_by_name[E: Enum](cls: type[E], name: str) -> E:
    if name not in cls.__members__:
        raise LookupError(f"{cls.__qualname__} has no member {short_repr(name)}")
    return cls.__members__[name]


def enum_members_act_as_values(cls: type) -> bool:
    """Whether an enum's members equal their values and print the same, as with ``StrEnum`` or ``Choices``."""
    return issubclass(cls, ReprEnum) and cls.__str__ is not Enum.__str__


def to_enum_member(classes: set[type], stored: Any) -> Any:
    """Convert a stored value to an enum member, if exactly one of the classes has a member with that value.

    Otherwise, or if the annotation allows any type, return the value unchanged.
    """
    found = []
    for cls in () if classes & {object, Any} else filter(enum_members_act_as_values, classes):
        with suppress(TypeError, ValueError):
            found.append(cls(stored))
    # Compare the values too, because an enum's ``_missing_`` hook may return a member with a different value.
    return found[0] if len(found) == 1 and found[0] == stored else stored


def field_names(cls: Any) -> list[str]:
    """Return the field names of a dataclass, named tuple or pydantic model."""
    if is_pydantic(cls):
        return list(cls.model_fields)
    return list(cls._fields) if is_named_tuple(cls) else [field.name for field in dataclasses.fields(cls)]


def field_defaults(cls: Any) -> dict[str, Default]:
    """Return the fields of a dataclass, named tuple or pydantic model, with their default factories."""
    if is_pydantic(cls):
        return {
            name: _default_without_validation(field, cls.model_config)
            for name, field in cls.model_fields.items()
        }
    if is_named_tuple(cls):
        given = cls._field_defaults
        return {name: partial(given.get, name) if name in given else None for name in cls._fields}
    return {field.name: _dataclass_default(cls, field) for field in dataclasses.fields(cls)}


def _default_without_validation(field: Any, config: Mapping[str, Any]) -> Default:
    """Return a pydantic field's default factory, or None if the default needs validation or other fields."""
    is_validated = (
        config.get("validate_default") if field.validate_default is None else field.validate_default
    )
    return (
        None if is_validated or _has_required_parameter(field.default_factory) else _pydantic_default(field)
    )


def _has_required_parameter(factory: Any) -> bool:
    try:
        parameters = list(inspect.signature(factory).parameters.values())
    except TypeError, ValueError:  # None, or a built-in class
        return False
    return any(each.default is each.empty and each.kind < each.VAR_POSITIONAL for each in parameters)


def _pydantic_default(field: Any) -> Default:
    if field.default_factory is not None:
        factory: Default = field.default_factory
        return factory
    is_required = type(field.default).__name__ == "PydanticUndefinedType"
    return None if is_required else partial(deepcopy, field.default)


def _dataclass_default(cls: type, field: dataclasses.Field[Any]) -> Default:
    described = getattr(cls, "__pydantic_fields__", {}).get(field.name, field.default)
    if type(described).__module__ == "pydantic.fields":
        return _default_without_validation(described, getattr(cls, "__pydantic_config__", {}))
    if field.default is not dataclasses.MISSING:
        return lambda: field.default
    return None if field.default_factory is dataclasses.MISSING else field.default_factory


def get_object_state(value: Any) -> list[Any]:
    """Return an object's state, as arguments for ``build_object``. Raises TypeError if data would be lost."""
    cls = type(value)
    state: list[Any] = [_read_fields(value)]
    if is_pydantic(cls):
        state += [sorted(value.model_fields_set), value.__pydantic_private__ or {}, value.model_extra or {}]
    build_object(cls, *state)  # fail at the enqueue if a worker could not rebuild the object
    return state


def _read_fields(value: Any) -> dict[str, Any]:
    cls = type(value)
    names, raw = field_names(cls), attributes.raw_attributes(value)
    if is_named_tuple(cls):
        raw |= zip(names, tuple.__iter__(value), strict=True)
    if unset := [name for name in names if not hasattr(value, name)]:
        raise TypeError(f"{cls.__qualname__} without a value for {', '.join(unset)} (set every field)")
    fields = {name: getattr(value, name) for name in names}
    for name, each in fields.items():
        # Refuse a field whose value a descriptor converts, or stores under another name: it could not be
        # restored. A field that is not set on the instance and has no descriptor just reads a class default.
        if raw[name] is not each if name in raw else attributes.has_descriptor(cls, name):
            raise _descriptor_field_error(cls, name)
    if more := [name for name in raw if name not in fields and not attributes.is_cached_or_dunder(cls, name)]:
        raise TypeError(
            f"{cls.__qualname__} with attributes that are no fields ({', '.join(sorted(more))}; make them "
            "fields, for example with field(init=False), or cached properties)"
        )
    return fields


def _descriptor_field_error(cls: type, name: str) -> TypeError:
    return TypeError(
        f"{cls.__qualname__} whose field {name!r} is converted when read, or kept elsewhere (make it a "
        "plain field, and give the property or descriptor another name)"
    )


def _new_without_init(cls: type) -> Any:
    try:
        return object.__new__(cls)
    except TypeError:
        raise TypeError(
            f"{cls.__qualname__} that extends a built-in type (its fields don't hold all of it; keep that "
            "part in a field)"
        ) from None


def build_object(cls: Any, fields: dict[str, Any], *more: Any) -> Any:
    """Rebuild an object from its stored state. A field added to the class since then gets its default."""
    if more and not is_pydantic(cls):
        raise TypeError(f"{cls.__qualname__} is no pydantic model")
    values = _fill_defaults(cls, fields)
    if is_pydantic(cls):
        value = _build_pydantic_model(cls, values, *more)
        _refuse_fields_stored_as_extra(cls, value.model_extra or {}, values.keys() - fields.keys())
    elif is_named_tuple(cls):
        value = tuple.__new__(cls, values.values())
    else:
        value = _build_dataclass(cls, values, stored=fields)
    for name, each in fields.items():
        if getattr(value, name, dataclasses.MISSING) is not each:
            raise _descriptor_field_error(cls, name)
    return value


def _fill_defaults(cls: type, fields: dict[str, Any]) -> dict[str, Any]:
    names = field_names(cls)
    if gone := fields.keys() - names:
        raise TypeError(f"{cls.__qualname__} has no field {short_repr(min(gone))}")
    return {name: fields[name] if name in fields else _default_for_missing_field(cls, name) for name in names}


def _default_for_missing_field(cls: type, name: str) -> Any:
    if (default := field_defaults(cls)[name]) is None:
        raise TypeError(
            f"the field {name!r} of {cls.__qualname__} is not stored, and has no default, or one that "
            "needs validation or other fields"
        )
    return default()


def _build_dataclass(cls: Any, values: dict[str, Any], *, stored: dict[str, Any]) -> Any:
    value = _new_without_init(cls)
    is_guarded = cls.__dataclass_params__.frozen or hasattr(cls, "__pydantic_fields__")
    assign = object.__setattr__ if is_guarded else setattr
    for name, each in values.items():
        # Restore stored values directly, bypassing setters. A field that was added to the class after the
        # enqueue gets its default by ordinary assignment, as in __init__, so that its setter runs once.
        (attributes.set_raw_attribute if name in stored else assign)(value, name, each)
    return value


def _build_pydantic_model(cls: Any, values: dict[str, Any], given: Any, private: Any, extra: Any) -> Any:
    """Build a pydantic model as unpickling does. ``model_construct`` would run ``model_post_init``."""
    if (type(given), type(private), type(extra)) != (list, dict, dict) or set(map(type, given)) - {str}:
        raise TypeError(f"the state of {cls.__qualname__} is damaged")
    allows_extra = cls.model_config.get("extra") == "allow"
    if extra and not allows_extra:
        raise TypeError(f"{cls.__qualname__} allows no extra value such as {short_repr(min(extra))}")
    value, private = cls.__new__(cls), _build_private_attributes(cls, private)
    value.__setstate__(
        {
            "__dict__": dict(values),
            "__pydantic_extra__": dict(extra) if allows_extra else None,
            "__pydantic_fields_set__": set(given),
            "__pydantic_private__": private,
        }
    )
    if private is not None:  # RootModel.__setstate__ drops private attributes
        object.__setattr__(value, "__pydantic_private__", private)
    return value


def _refuse_fields_stored_as_extra(cls: Any, extra: dict[str, Any], new: set[str]) -> None:
    """Raise TypeError if a value that pydantic stored as an "extra" has since become a declared field.

    The new field would get its default, and hide the stored value.
    """
    for name in new:
        field = cls.model_fields[name]
        aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
        if any(getattr(each, "path", [each])[0] in extra for each in (name, *aliases)):
            raise TypeError(f"the field {name!r} of {cls.__qualname__} is stored as an extra value")


def _build_private_attributes(cls: Any, stored: dict[str, Any]) -> dict[str, Any] | None:
    known = cls.__private_attributes__
    if gone := stored.keys() - known.keys():
        raise TypeError(f"{cls.__qualname__} has no private attribute {short_repr(min(gone))}")
    defaults = {name: _pydantic_default(each) for name, each in known.items() if name not in stored}
    return stored | {name: default() for name, default in defaults.items() if default} if known else None
