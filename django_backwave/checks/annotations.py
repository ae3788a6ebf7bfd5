"""Checks that an annotation which looks like a model's name leads to a model."""

import typing
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress

from django.apps import apps
from django.core.checks import CheckMessage, Error
from django.db.models import Model

from django_backwave.client.arguments import coercion
from django_backwave.client.arguments.evaluated_annotations import read_name
from django_backwave.client.arguments.skipped_imports import Imports
from django_backwave.client.arguments.type_hints import MissingName
from django_backwave.client.jobs import BackWaveTask


def check_names_of_models(tasks: Iterable[BackWaveTask]) -> Iterator[CheckMessage]:
    """Report a parameter that seems to take a row, but for which a primary key would stay a key (E019)."""
    counts = Counter(each.__name__ for each in apps.get_models() if each._meta.app_label != "django_backwave")
    for task in tasks:
        for parameter, name in _names_missing_at_run_time(task):
            if counts[name.__name__] == 1 and _may_mean_row_of_unknown_model(name):
                yield Error(
                    f"The parameter {parameter!r} of the job {task.job_name!r} is annotated with "
                    f"{name.__name__}, which is a model's name, but no import in {name.__module__} leads to "
                    "that model. So the handler would get a stored primary key, and not its row.",
                    hint=f"Import the model in {name.__module__}, under TYPE_CHECKING if you like. If the "
                    "name means something else, define it outside TYPE_CHECKING.",
                    id="django_backwave.E019",
                )


def _names_missing_at_run_time(task: BackWaveTask) -> list[tuple[str, MissingName]]:
    with suppress(Exception):  # a decorator may raise anything when it is inspected
        if not task.json_only and coercion.may_convert_pks_to_instances(task):
            shapes = coercion.parse_parameter_annotations(task, Imports.NONE)
            return [
                (parameter, each) for parameter in shapes for each in shapes[parameter].all_placeholders()
            ]
    return []


def _may_mean_row_of_unknown_model(name: MissingName) -> bool:
    with suppress(Exception):  # a class or an alias may raise anything when it is inspected
        classes = coercion.AnnotationShape().add(read_name(name.__name__, name.__module__)).classes
        return any(
            each in (object, typing.Any)
            or typing.is_protocol(each)
            or (issubclass(each, Model) and not coercion.is_concrete_model(each))
            for each in classes
        )
    return True
