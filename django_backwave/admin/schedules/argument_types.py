"""Finds the arguments of a stored schedule that don't fit their parameters' annotations."""

from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from typing import Any

from django_backwave.admin.common.arguments import matches_annotation
from django_backwave.client import registry
from django_backwave.client.arguments import coercion
from django_backwave.client.arguments.coercion import AnnotationShape
from django_backwave.client.jobs import BackWaveTask


def find_mistyped_parameters(
    task: BackWaveTask, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Iterator[str]:
    """Yield the name of each parameter that would get a value of another type. Takes the stored form."""
    signature, shapes = registry.signature(task), coercion.parse_parameter_annotations(task)
    try:
        bound = signature.bind_partial(*args, **kwargs).arguments
    except TypeError:  # a decorator takes some of the arguments
        bound = {name: value for name, value in kwargs.items() if name in signature.parameters}
    # A decorator may parse a string into the annotated class, so only JSON's own types can be checked then.
    fits = _fits if coercion.may_convert_pks_to_instances(task) else matches_annotation
    for name, value in bound.items():
        parameter, shape, values = signature.parameters[name], shapes.get(name), [value]
        if shape is None or (value is None and parameter.default is None):
            continue
        if parameter.kind is parameter.VAR_POSITIONAL:
            values = value
        elif parameter.kind is parameter.VAR_KEYWORD and isinstance(value, dict):
            values = list(value.values())
        if not all(fits(each if task.json_only else shape.coerce(each), shape) for each in values):
            yield name


def _fits(value: Any, shape: AnnotationShape) -> bool:
    """Whether a value, as the handler will get it, fits an annotation. In doubt, it does."""
    kind = type(value)
    if value is None:
        return matches_annotation(value, shape)
    if shape.is_open or kind not in (str, int, float, bool, list, dict):
        return True
    if shape.choices and kind in shape.classes:
        return value in shape.choices
    if any(_may_stand_for(value, each) for each in shape.classes):
        return True
    if kind is dict and shape.is_dict:
        return all(_fits(each, shape.dict_value_shape(key)) for key, each in value.items())
    if kind is list and shape.is_list:
        return all(_fits(each, shape.list_item_shape) for each in value)
    return False


def _may_stand_for(value: Any, annotated: type) -> bool:
    """Whether a JSON value is an instance of a class, or the form in which a job gets such an instance."""
    kind = type(value)
    if issubclass(annotated, Enum):
        return issubclass(annotated, kind) and any(value == each.value for each in annotated)
    if annotated.__module__.startswith("pydantic."):
        return True  # a class such as EmailStr is only a marker, which type checkers read as ``str``
    if annotated in (bool, int, float):
        return kind is annotated or (kind, annotated) == (int, float)
    if (kind is list and issubclass(annotated, tuple)) or (kind, annotated) == (str, bytes):
        return True
    try:
        return isinstance(value, annotated) or issubclass(annotated, kind)
    except TypeError:  # a Protocol refuses the test
        return True
