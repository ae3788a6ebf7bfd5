"""Reads the keywords of ``call_command()`` as the same options are read in a shell.

Django passes keywords on unchecked, so a string would stand where a command expects a list or a number. Here
each value is written as a command line's text, and goes through the command's own parser.
"""

from argparse import SUPPRESS, Action, ArgumentParser, _AppendAction
from collections.abc import Collection, Iterable
from datetime import datetime, timedelta
from enum import Enum
from typing import Any

from django.utils.functional import Promise

from django_backwave.base.reprs import short_repr
from django_backwave.base.timestamps import to_utc
from django_backwave.core.text.user_input import as_plain_string, thousands_separator_advice


def parse_keywords(
    parser: ArgumentParser, given: dict[str, Any], *, filters: Collection[str]
) -> dict[str, Any]:
    """Return those of the ``given`` options that ``parser`` declares, as it reads them. Raises CommandError.

    None, False and an empty list leave an option out. For one of the ``filters`` only None does, because a
    change would otherwise take all jobs where its caller meant none.

    ``call_command()`` has parsed its positional arguments already, and doesn't say which options came from
    them. So an option's parser must read the text of its own result as that result.
    """
    actions: dict[str, Action] = {}
    for action in parser._actions:
        action.required = False  # call_command() has checked that
        if action.dest in given and action.default != SUPPRESS:
            actions.setdefault(action.dest, action)
    named: list[str] = []
    positional: list[str] = []
    unchanged: dict[str, object] = {}
    for dest, action in actions.items():
        value = _normalize(given[dest], action)
        if dest in filters and (value is False or value == []):
            parser.error(f"{dest}={short_repr(value)} selects nothing. To leave this filter out, pass None.")
        if (action.nargs == 0 and value in (False, "")) or (value == [] and _takes_several(action)):
            # These can say more than the option's absence, as ``schedules=False`` does.
            unchanged[dest] = False if action.nargs == 0 else []
        elif value is not None and value is not False:
            (named if action.option_strings else positional).extend(_as_arguments(value, action, parser))
    parsed = parser.parse_args([*named, "--", *positional] if positional else named)
    return {dest: getattr(parsed, dest) for dest in actions} | unchanged


def _normalize(value: object, action: Action) -> Any:
    """Return a lazy string or a tag's pair as a string, and any other iterable as a list."""
    if isinstance(value, str | Promise):
        return as_plain_string(value)
    if action.metavar == "TAG" and isinstance(value, tuple | list) and None not in value and len(value) == 2:
        return "=".join(map(_as_text, value))
    return list(value) if isinstance(value, Iterable) else value


def copy_choices(source: ArgumentParser, target: ArgumentParser) -> None:
    """Let the options of ``target`` accept the choices that the same options have in ``source``."""
    choices_by_dest = {action.dest: action.choices for action in source._actions}
    for action in target._actions:
        action.choices = choices_by_dest.get(action.dest)


def _takes_several(action: Action) -> bool:
    return isinstance(action, _AppendAction) or action.nargs == "*"


def _as_arguments(value: Any, action: Action, parser: ArgumentParser) -> list[str]:
    """Return the words of a command line that give an option this value."""
    name = max(action.option_strings, key=len, default=action.dest)
    if action.nargs == 0 or value is action.const:
        if value != action.const:
            parser.error(f"argument {name}: must be True or False, got {short_repr(value)}.")
        return [name]
    values = value if isinstance(value, list) else [value]
    if len(values) != 1 and not _takes_several(action):
        parser.error(f"argument {name}: takes one value, got {short_repr(value)}.")
    texts = [_as_text(getattr(each, "id", each) if action.metavar == "ID" else each) for each in values]
    return [f"{name}={text}" for text in texts] if action.option_strings else texts


def _as_text(value: object) -> str:
    match value:
        case datetime():
            return to_utc(value).isoformat()
        case timedelta():
            return f"{value.total_seconds():f} s"
        case float() if value.is_integer():
            return str(int(value))
        case float() if thousands_separator_advice(str(value)):
            return f"{value}0"  # spares it the warning that 1.125 may mean 1125
        case Enum() if not isinstance(value, str):
            return value.name
    return as_plain_string(value)
