"""Decides whether a stored call has one of some strings or model instances among its arguments."""

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any
from uuid import UUID

from django.apps import apps
from django.db.models import Model, Q
from django.db.models.lookups import Contains
from django.utils.module_loading import import_string

from django_backwave import add_ons, conf
from django_backwave.base.reprs import short_repr
from django_backwave.client import outbox
from django_backwave.client.arguments import attributes, objects
from django_backwave.client.arguments.encode import TagEncoder
from django_backwave.client.arguments.model_references import (
    ModelReference,
    database_to_fetch_from,
    root_model,
)
from django_backwave.client.arguments.payload import check_storable_string
from django_backwave.client.arguments.type_tags import ENUM, OBJECT, ROW, Tagged, parse_payload
from django_backwave.core import celery
from django_backwave.core.text.jsontext import decode_json, encode_json
from django_backwave.models import Job

#: Bounds on the patterns with which the database preselects jobs. SQLite refuses much larger conditions.
MAX_PATTERNS = 100
MAX_PATTERN_LENGTH = 200


class ArgumentMatcher:
    """Looks for whole strings and for model instances, at any depth of a call's arguments."""

    def __init__(self, values: Iterable[object]) -> None:
        """Raise TypeError or ValueError for a value that can't identify anybody."""
        self._strings, self._row_tags = set[str](), set[str]()
        for value in values:
            if isinstance(value, Model):
                self._row_tags |= {_encode_row(model, value) for model in _models_of_same_row(value)}
            elif not isinstance(value, str):
                raise TypeError(
                    f"find() takes model instances and strings, got {short_repr(value)}. Pass several as "
                    "find(*values), and find jobs with a bare id or a Secret by their tag."
                )
            elif not value.strip():
                raise ValueError(
                    f"find() got the blank string {short_repr(value)}, which would match other people's "
                    "jobs. Leave empty fields out."
                )
            else:
                self._strings.add(check_storable_string(value))
        self._stored_forms = {*self._row_tags, *map(encode_json, self._strings)}

    @property
    def has_strings(self) -> bool:
        """Whether it looks for any string, and not only for model instances."""
        return bool(self._strings)

    def candidate_condition(self) -> Q:
        """Return a condition that every matching job meets, so that few others have to be fetched."""
        if len(self._stored_forms) > MAX_PATTERNS:
            return Q()
        condition = Q(schema=celery.SCHEMA)  # its message may be in any encoding
        for text in self._stored_forms:
            condition |= Q(Contains(Job.as_stored("payload"), text[:MAX_PATTERN_LENGTH]))
        return condition

    def matches(self, payload: str, schema: str | None) -> bool:
        """Whether a stored payload has one of the values."""
        try:
            args, kwargs, _ = parse_payload(payload)
        except ValueError, RecursionError:  # a damaged payload may still have the person's data
            return any(text in payload for text in self._stored_forms)
        if schema != celery.SCHEMA:
            return self._contains([*args, *kwargs.values()])
        with suppress(Exception):  # a serializer may raise anything
            args, task_kwargs, later_tasks = _decode_celery_body(kwargs["message"])
            return self._contains([*args, *task_kwargs.values(), *(later_tasks or {}).values()])
        reprs = f"{kwargs.get('args')} {kwargs.get('kwargs')}"
        return any(repr(text) in reprs for text in self._strings)

    def matches_message(self, body: str) -> bool:
        """Whether the body of a RabbitMQ message is one of the strings, or is JSON that has one."""
        if body in self._strings:
            return True
        try:
            return self._contains([json.loads(body, strict=False)])
        except ValueError, RecursionError:  # invalid JSON is a common reason why a message became a job
            return any(encode_json(text) in body or json.dumps(text) in body for text in self._strings)

    def _contains(self, pending: list[Any]) -> bool:
        seen = {}  # unpickled values may be circular
        while pending:
            value = pending.pop()
            if self._is_wanted(value):
                return True
            if id(value) not in seen:
                seen[id(value)] = value
                pending += _nested_values(value)
        return False

    def _is_wanted(self, value: Any) -> bool:
        if isinstance(value, str | UUID):
            return str(value) in self._strings
        if isinstance(value, Model):
            return value.pk is not None and _encode_row(type(value), value) in self._row_tags
        return type(value) is Tagged and ROW in value and encode_json(value) in self._row_tags


def _nested_values(value: Any) -> Iterable[Any]:
    """Return the data within a value, without the names of tags, classes and fields."""
    if type(value) is Tagged:
        match list(value.items()):
            case [(tag, [_, *state])] if tag == OBJECT:
                return [each for part in state if isinstance(part, dict) for each in part.values()]
            case [(tag, [_, pk, *_])] if tag == ROW:
                return [pk]
        return () if ENUM in value else value.values()
    if isinstance(value, Mapping):
        return [*value, *value.values()]
    if isinstance(value, list | tuple | set | frozenset):
        return value
    is_unpickled_object = isinstance(value, Model) or objects.is_enum_or_data_class(type(value))
    return attributes.raw_attributes(value).values() if is_unpickled_object else ()


def _models_of_same_row(instance: Model) -> Iterator[type[Model]]:
    """Yield an instance's model, and the proxies, parents and children that share its primary key."""
    label = instance._meta.label
    if instance.pk is None:
        raise ValueError(
            f"find() got an instance of {label} without a primary key. If its row is deleted already, pass "
            f"{instance._meta.object_name}(pk=...)."
        )
    root = root_model(apps.get_model(label))
    return (model for model in apps.get_models(include_auto_created=True) if root_model(model) is root)


def _encode_row(model: type[Model], instance: Model) -> str:
    """Return the type tag with which a job stores an instance's row as an instance of ``model``."""
    reference = ModelReference.by_primary_key(model, instance.pk)
    reference = reference._replace(alias=database_to_fetch_from(instance))
    # The encoder needs a job only for its declared classes, and a primary key has none.
    encoder = TagEncoder(outbox.deliver.with_checked(json_only=False), conf.size_in_bytes("MAX_PAYLOAD"))
    return encode_json(encoder.value(reference.deferred_instance()))


def _decode_celery_body(text: str) -> Any:
    """Return a Celery message's args, kwargs and later tasks. Unpickles only if a worker would too."""
    stored = decode_json(text)
    if stored["type"][0] == "application/json" and "body" in stored:
        return decode_json(stored["body"])
    return import_string(add_ons.CELERY_BODY_DECODER)(text)
