"""Form fields for a job's arguments, and a form that is built from a handler's signature."""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from inspect import Parameter, Signature
from typing import Any
from uuid import UUID

from django import forms
from django.core.exceptions import ValidationError
from django.db import router
from django.utils import timezone
from django.utils.text import format_lazy
from django.utils.translation import gettext_lazy as _

from django_backwave.admin.common.number_fields import ExactField, FractionField, WholeField
from django_backwave.client import registry
from django_backwave.client.arguments import objects
from django_backwave.client.arguments.coercion import Shape, is_concrete_model, shapes_of
from django_backwave.client.arguments.declared_classes import classes_named
from django_backwave.client.arguments.decode import Reader
from django_backwave.client.arguments.scalars import scalar_of
from django_backwave.client.arguments.type_hints import Hint
from django_backwave.client.arguments.type_tags import OBJECT, Call, escaped, has_tags, unescaped
from django_backwave.client.jobs import BackWaveTask
from django_backwave.core.user_input import cleaned, like_thousands
from django_backwave.exceptions import InvalidJob

WITH_TAGS = _('JSON, in which a tag such as {"$date": "2026-03-01"} stands for another kind of value')

#: Sentinel for an argument that the call omits.
_ABSENT: Any = object()


def _instant(text: str) -> Any:
    if re.search(r"[ T]\d\d(:?\d\d)?[.,]", text):  # Python would read "14.30" as 14:00:00.30
        raise ValidationError(_("Write the time with a colon, as in 14:30."))
    return forms.DateTimeField(input_formats=[]).clean(text)


def _duration(text: str) -> Any:
    if not re.fullmatch(r"(-?\d+ days?,? )?\d+:\d\d:\d\d(\.\d+)?|\d+ days?", text):  # 1:30 has two meanings
        raise ValidationError(_("Write hours, minutes and seconds, as in 1:30:00, or days, as in 2 days."))
    return forms.DurationField().clean(text)


#: The parser and an example for each type. Dates must be year-first, because other orders are ambiguous.
_SCALARS: dict[type, tuple[Callable[[str], Any], str]] = {
    int: (WholeField().clean, "4711"),
    float: (FractionField().clean, "19.95"),
    Decimal: (ExactField().clean, "19.95"),
    date: (forms.DateField(input_formats=["%Y-%m-%d"]).clean, "2026-03-01"),
    datetime: (_instant, "2026-03-01 14:30"),
    time: (forms.TimeField(input_formats=["%H:%M", "%H:%M:%S"]).clean, "14:30"),
    timedelta: (_duration, "1:30:00"),
    UUID: (forms.UUIDField().clean, "01a2a9f7-6d74-715a-9713-8ce641ac56e9"),
}

_OPTIONAL = re.compile(r"\bNone$|^None\b|^(\w+\.)?Optional\[")

#: Matches strings (left unchanged) and Python's True, False and None, which are converted to JSON.
_WORDS = re.compile(r'"(?:[^"\\]|\\.)*+"?|\b(?:True|False|None)\b')
_IN_JSON = {"True": "true", "False": "false", "None": "null"}

_JSON_KINDS = {str, int, float, bool, list, dict}

_ANY_CALL = Signature(
    [Parameter("args", Parameter.VAR_POSITIONAL), Parameter("kwargs", Parameter.VAR_KEYWORD)]
)


class JSONField(forms.CharField):
    """A JSON field. If ``example`` is a list or dict, the value must be too, and blank means an empty one."""

    def __init__(self, label: Any, example: list[Any] | dict[str, Any] | str) -> None:
        self._kind, self._example = type(example), json.dumps(example)
        help_text = format_lazy(_("JSON, such as {}"), self._example)
        super().__init__(label=label, required=False, help_text=help_text, widget=forms.Textarea({"rows": 2}))

    def clean(self, value: Any) -> Any:
        """Return the decoded value."""
        text, params = super().clean(value), {"example": self._example}
        text = _WORDS.sub(lambda found: _IN_JSON.get(found[0], found[0]), text)
        try:
            parsed = json.loads(text) if text else self._kind()
            escaped(parsed)  # raises RecursionError now, if the value is too deep for the enqueue
        except RecursionError:
            raise ValidationError(_("This is nested too deeply.")) from None
        except ValueError as error:
            refusal = _("This is not JSON: %(error)s. Use straight double quotes, as in %(example)s.")
            raise ValidationError(refusal, params=params | {"error": str(error)}) from None
        if self._kind is not str and not isinstance(parsed, self._kind):
            raise ValidationError(_("This needs the same brackets as %(example)s."), params=params)
        return parsed


class ArgumentField(forms.CharField):
    """The field for one handler parameter.

    If the text is not edited, the field returns the ``stored`` value itself, so no precision or type is lost.
    """

    def __init__(self, task: BackWaveTask, parameter: Parameter, shape: Shape, stored: Any) -> None:
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        has_default = parameter.default is not parameter.empty
        super().__init__(label=str(parameter.replace(default=parameter.empty)).split(":")[0], required=False)
        is_optional = parameter.default is None or _OPTIONAL.search(str(parameter.annotation))
        self._is_optional = bool(is_optional) and not is_variadic
        takes_none = self._is_optional and not has_default
        if parameter.annotation is parameter.empty and has_default:
            shape = _shape_of_default(task, parameter.default, stored)
        shape.takes_none |= self._is_optional
        self.is_typed = bool(kinds := shape.all_kinds()) and not kinds & {object, Any, list, dict}
        self._stored, self._empty = stored, None if takes_none else _ABSENT
        is_decorated = hasattr(task.func, "__wrapped__")  # a decorator may supply the argument
        self._needed = not (is_variadic or has_default or takes_none or is_decorated)
        self._blank = _("default") if has_default else ""
        if stored is None or stored == "":  # left blank, the field passes the stored value again
            self._blank = json.dumps(stored)
        self.initial = ""
        self._read: Callable[[str], Any] = str
        self._literals = shape.literals if shape.kinds == set(map(type, shape.literals)) else []
        if (kind := None if is_variadic else _plain_kind(task, shape)) is None:
            self._as_json(task, parameter, shape)
        else:
            self._as_plain(task, kind)
        self.widget.attrs["placeholder"] = self._blank

    def _as_plain(self, task: BackWaveTask, kind: type) -> None:
        value = None
        with suppress(InvalidJob):  # the enqueue will report the invalid stored value
            value = None if self._stored is _ABSENT else Reader(task, lambda row: row).value(self._stored)
        self.initial = "" if value is None else str(value)
        if kind is bool:
            self._as_choice({"True": True, "False": False}, value)
        elif issubclass(kind, Enum):
            is_storable = objects.passes_as_json(kind) or kind in classes_named(task, kind.__qualname__)
            self._as_choice({each.name: each for each in kind if is_storable}, value)
            if not is_storable:
                text = _("To choose another value here, annotate this parameter with %(name)s.")
                self.help_text = text % {"name": kind.__qualname__}
        elif kind in _SCALARS:
            read, example = _SCALARS[kind]
            zone = f" ({timezone.get_current_timezone_name()})" if kind is datetime else ""
            self._read = lambda text: read(cleaned(text))
            self.help_text = _("For example: %(example)s") % {"example": example + zone}
        elif kind is not str:
            self._as_row(kind, value)
        elif "\n" in _lines(self.initial):
            self.widget = forms.Textarea({"rows": 4})

    def _as_choice(self, members: dict[str, Any], value: Any) -> None:
        self.initial = next((name for name, each in members.items() if each == value), self.initial)
        labels = {name: getattr(each, "label", name) for name, each in members.items()}
        offered = {"": self._blank} | labels
        offered.setdefault(self.initial, self.initial)  # otherwise the browser would preselect another value
        self.widget = forms.Select(choices=list(offered.items()))
        self._read = lambda text: members[forms.ChoiceField(choices=labels).clean(text)]

    def _as_row(self, model: Any, value: Any) -> None:
        self.initial = str(getattr(value, "pk", self.initial))
        self.help_text = _("The primary key of a row of %(model)s") % {"model": model._meta.label}
        rows = model._base_manager.using(getattr(value, "alias", None) or router.db_for_write(model))
        missing = {"invalid_choice": _("No row has the primary key %(value)s.")}
        self._read = lambda text: forms.ModelChoiceField(rows, error_messages=missing).clean(cleaned(text))

    def _as_json(self, task: BackWaveTask, parameter: Parameter, shape: Shape) -> None:
        examples: dict[Any, Any] = {parameter.VAR_POSITIONAL: [3, "pdf"], parameter.VAR_KEYWORD: {"size": 3}}
        field = JSONField("", examples.get(parameter.kind, "pdf"))
        kinds = shape.all_kinds(with_keys=False)
        needs_tags = bool(kinds) and not task.json_only and all(map(_needs_tag, kinds))
        self.widget, self.help_text = field.widget, field.help_text
        if needs_tags or has_tags(self._stored):
            self.help_text = WITH_TAGS
        for kind in filter(is_dataclass, shape.kinds if needs_tags else ()):
            example = {OBJECT: [kind.__qualname__, dict.fromkeys(objects.names_of(kind), "…")]}
            self.help_text = _("JSON, such as {}").format(json.dumps(example, ensure_ascii=False))
        if shape.inside and not (shape.kinds or needs_tags):
            self.help_text = _("JSON, such as {}").format("[…]" if shape.is_list else '{"…": …}')
        if self._stored is not _ABSENT:
            shown = self._stored if task.json_only else escaped(self._stored)
            self.initial = json.dumps(shown, ensure_ascii=False)
        is_variadic = parameter.kind in examples
        self._read = partial(
            _json, field, shape, reads_tags=not task.json_only, needs_tags=needs_tags, is_variadic=is_variadic
        )

    def has_changed(self, initial: Any, data: Any) -> bool:
        """Whether the text was edited."""
        return _lines(data or "") != _lines(self.initial)

    def clean(self, value: Any) -> Any:
        """Return the argument's value, or ``_OMITTED`` to leave it out of the call."""
        if self._stored is not _ABSENT and not self.has_changed(self.initial, value):
            return self._stored
        if text := _lines(super().clean(value)):
            return None if text == "None" and self._is_optional else self._allowed(self._read(text))
        if self._needed:
            raise ValidationError(self.error_messages["required"])
        return self._empty

    def _allowed(self, value: Any) -> Any:
        if self._literals and value not in (*self._literals, None):
            words = ", ".join(map(str, self._literals))
            raise ValidationError(_("Choose one of: %(words)s."), params={"words": words})
        return value


class CallForm(forms.Form):
    """A form with a field for each parameter of a handler. Validation sets ``call``."""

    token = forms.UUIDField(widget=forms.HiddenInput)

    call: Call

    def __init__(self, data: Any, task: BackWaveTask, before: Call | None, **options: Any) -> None:
        super().__init__(data, **options)
        signature, shapes, stored = registry.signature(task), shapes_of(task), {}
        if before is not None:
            try:
                stored = signature.bind(*before.args, **before.kwargs).arguments
            except TypeError:  # the handler's signature has changed, or a decorator supplies arguments
                signature, shapes, stored = _ANY_CALL, {}, before._asdict()
        self._before, self._parameters = before, signature.parameters
        for name, each in self._parameters.items():
            value = stored.get(name, _ABSENT)
            value = list(value) if isinstance(value, tuple) else value
            self.fields[f"arg_{name}"] = ArgumentField(task, each, shapes.get(name, Shape()), value)

    def clean(self) -> None:
        """Set ``call`` from the fields, or to the original call if no field was edited."""
        if not self.errors:
            is_edited = any(name != "token" for name in self.changed_data)
            self.call = self._typed_call() if self._before is None or is_edited else self._before

    @property
    def has_guesses(self) -> bool:
        """Whether something was typed for a parameter whose type is unknown."""
        edited = (self.fields[name] for name in self.changed_data)
        return any(isinstance(field, ArgumentField) and not field.is_typed for field in edited)

    def _typed_call(self) -> Call:
        """Build the call. Arguments go by keyword, unless they or later ones must be positional."""
        args, kwargs = list[Any](), dict[str, Any]()
        for name, each in reversed(list(self._parameters.items())):
            if (value := self.cleaned_data[field := f"arg_{name}"]) is _ABSENT:
                if args:
                    self.add_error(field, _("Fill this in, because a later argument goes by position."))
            elif each.kind is each.VAR_KEYWORD:
                kwargs = value
            elif args or each.kind in (each.VAR_POSITIONAL, each.POSITIONAL_ONLY):
                args[:0] = value if each.kind is each.VAR_POSITIONAL else [value]
            elif name in kwargs:
                self.add_error(field, _("This argument is given twice."))
            else:
                kwargs = {name: value} | kwargs
        return Call(args, kwargs)


def _shape_of_default(task: BackWaveTask, default: Any, stored: Any) -> Shape:
    """Infer a shape from the default's type, unless the copied job's value has a different type."""
    shape = Shape().add(Hint(type(default)))
    kind = _plain_kind(task, shape)
    is_other = type(stored) in _JSON_KINDS and kind in _JSON_KINDS and type(stored) is not kind
    return Shape() if kind is None or is_other else shape


def _plain_kind(task: BackWaveTask, shape: Shape) -> type | None:
    """Return the annotation's only type if that type has a dedicated field, or None to use JSON."""
    if len(shape.kinds) != 1 or shape.inside:
        return None
    kind: Any = next(iter(shape.kinds))
    if task.json_only and not issubclass(kind, str | int | float):
        return None
    is_row = is_concrete_model(kind) and not kind._meta.is_composite_pk
    return kind if is_row or kind in (bool, str, *_SCALARS) or issubclass(kind, Enum) else None


def _json(
    field: JSONField, shape: Shape, text: str, *, reads_tags: bool, needs_tags: bool, is_variadic: bool
) -> Any:
    if advice := like_thousands(text):
        raise ValidationError(f"{text} can be read in two ways. {advice}")
    value = field.clean(text)
    value = unescaped(value) if reads_tags else value
    if needs_tags and value and not has_tags(value):
        raise ValidationError(_("Plain JSON doesn't fit this parameter's annotation. Use a tag."))
    if shape.inside and not shape.kinds and not isinstance(value, list | dict | None):
        raise ValidationError(_("This parameter takes several values. Put them in brackets."))
    items = [value]
    if is_variadic:
        items = value.values() if isinstance(value, dict) else value
    if not all(_fits(item, shape) for item in items):
        raise ValidationError(_("This doesn't fit the parameter's annotation."))
    return value


def _fits(value: Any, shape: Shape) -> bool:
    """Whether a JSON value can match an annotation. Annotations with non-JSON types are assumed to match."""
    kind = type(value)
    if value is None:
        is_open = not (shape.kinds or shape.inside) or bool(shape.kinds & {object, Any})
        return is_open or shape.takes_none or None in shape.literals
    if kind not in _JSON_KINDS or kind in shape.kinds or shape.kinds - _JSON_KINDS:
        return True
    if kind is list and shape.is_list:
        return all(_fits(each, shape.item) for each in value)
    if kind is dict and shape.is_dict:
        return all(_fits(each, shape.value_of(key)) for key, each in value.items())
    return not (shape.kinds or shape.inside) or (kind is int and float in shape.kinds)


def _needs_tag(kind: type) -> bool:
    return bool(scalar_of(kind)) or (objects.is_declarable(kind) and not objects.passes_as_json(kind))


def _lines(text: str) -> str:
    """Convert the CRLF line breaks that browsers send to LF."""
    return re.sub(r"\r\n?", "\n", text)
