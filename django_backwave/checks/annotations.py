"""Checks that an annotation which looks like a model's name leads to a model."""

import typing
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from enum import Enum

from django.apps import apps
from django.core.checks import CheckMessage, Error
from django.db.models import Model

from django_backwave.client.arguments import coercion
from django_backwave.client.arguments.evaluated_annotations import Annotation, read_name
from django_backwave.client.arguments.skipped_imports import Imports
from django_backwave.client.arguments.type_hints import MissingName
from django_backwave.client.jobs import BackWaveTask


def check_names_of_models(tasks: Iterable[BackWaveTask]) -> Iterator[CheckMessage]:
    """Report a parameter that seems to take a row, but for which a primary key would stay a key (E019)."""
    counts = Counter(each.__name__ for each in apps.get_models() if each._meta.app_label != "django_backwave")
    model_names = {name for name, count in counts.items() if count == 1}
    for task in tasks:
        with suppress(Exception):  # a decorator or a class may raise anything when it is inspected
            yield from _check_parameters(task, model_names)


def _check_parameters(task: BackWaveTask, model_names: set[str]) -> Iterator[CheckMessage]:
    if task.json_only or not coercion.may_convert_pks_to_instances(task):
        return
    for parameter, shape in coercion.parse_parameter_annotations(task, Imports.NONE).items():
        parts = shape.all_unknown_parts()
        for name in dict.fromkeys(name for part in parts for name in _names_to_look_up(part, model_names)):
            if _is_unexplained(name):
                yield Error(
                    f"The parameter {parameter!r} of the job {task.job_name!r} is annotated with "
                    f"{name.__name__}, but no import in {name.__module__} says which class that is. So the "
                    "handler would get a stored primary key or value, and not its row or member.",
                    hint=f"Import the class itself in {name.__module__}, and not a base class of it. If that "
                    "is done, or the name means something else, move it out of TYPE_CHECKING.",
                    id="django_backwave.E019",
                )


def _names_to_look_up(part: Annotation, model_names: set[str]) -> list[MissingName]:
    """Return the missing names that are a model's, or a standard container's around a converted class."""
    has_converted_class = any(each.is_subclass_of(Model | Enum | bytes | tuple) for each in part.walk())
    return [
        each
        for each in part.placeholders
        if each.__name__ in model_names
        or (has_converted_class and each.is_generic and each.__name__ in typing.__all__)
    ]


def _is_unexplained(name: MissingName) -> bool:
    """Whether a name has no import, or one of a class that only describes rows, as ``AbstractUser`` does."""
    annotation = read_name(name.__name__, name.__module__)
    if name.is_generic:
        return type(annotation.value) is MissingName
    return any(
        each in (object, typing.Any)
        or typing.is_protocol(each)
        or (issubclass(each, Model) and not coercion.is_concrete_model(each))
        for each in coercion.AnnotationShape().add(annotation).classes
    )
