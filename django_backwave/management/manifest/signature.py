"""Converts handlers' signatures to and from text, and checks whether stored calls fit a changed signature.

Only what affects argument binding counts: the order, names and kinds of parameters, and which have a default.
"""

import ast
from collections.abc import Iterator
from inspect import Parameter, Signature

_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_BY_NAME = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)


class _Default:
    """A placeholder for any default value."""

    def __repr__(self) -> str:
        return "..."


_DEFAULT = _Default()

#: Stands for an arbitrary extra keyword argument. It has a space, so no real parameter can have this name.
_UNUSED_NAME = "another name"


def signature_to_text(signature: Signature) -> str:
    """Return a signature as Python writes it, without annotations, each default as ``...``."""
    plain = [
        parameter.replace(
            annotation=parameter.empty, default=_default_marker(parameter.default is parameter.empty)
        )
        for parameter in signature.parameters.values()
    ]
    return str(Signature(plain))


def signature_from_text(text: str) -> Signature:
    """Parse the output of ``signature_to_text``, without executing any of it. Raises ValueError."""
    try:
        tree = ast.parse(f"def _ {text}: ...")
    except SyntaxError:
        tree = ast.Module([], [])
    match tree.body:
        case [ast.FunctionDef(args=arguments)]:
            return Signature(list(_parameters_from_ast(arguments)))
    raise ValueError(f"{text!r} is not a signature such as '(order_id, copies=...)'")


def find_incompatibility(before: Signature, after: Signature) -> str | None:
    """Return why a call that fits ``before`` may break under ``after``, or None if no call can.

    A call breaks if it no longer binds, or if a positional argument would go to a different parameter.
    """
    for number, names in _representative_calls(before, after):
        if _binding_error(before, number, names) is None:
            reason = _binding_error(after, number, names)
            if reason is not None:
                return reason
    if _has_moved_positional(before, after):
        return "positional arguments would go to another parameter"
    return None


def _default_marker(required: bool) -> object:
    return Parameter.empty if required else _DEFAULT


def _parameters_from_ast(arguments: ast.arguments) -> Iterator[Parameter]:
    plain = [*arguments.posonlyargs, *arguments.args]
    required = len(plain) - len(arguments.defaults)
    for place, argument in enumerate(plain):
        kind = _POSITIONAL[place >= len(arguments.posonlyargs)]
        yield Parameter(argument.arg, kind, default=_default_marker(place < required))
    if arguments.vararg:
        yield Parameter(arguments.vararg.arg, Parameter.VAR_POSITIONAL)
    for argument, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        yield Parameter(argument.arg, Parameter.KEYWORD_ONLY, default=_default_marker(default is None))
    if arguments.kwarg:
        yield Parameter(arguments.kwarg.arg, Parameter.VAR_KEYWORD)


def _representative_calls(before: Signature, after: Signature) -> Iterator[tuple[int, set[str]]]:
    """Yield calls that represent all calls that fit ``before``, as (positional count, keyword names).

    For each number of positional arguments, it is enough to try two calls. The call with the fewest keywords
    reveals any missing argument, and the call with the most keywords reveals any unexpected argument.
    """
    further = any(each.kind is Parameter.VAR_POSITIONAL for each in before.parameters.values())
    longest = (
        max(len(_positional_names(before)), len(_positional_names(after))) + 1
        if further
        else len(_positional_names(before))
    )
    for number in range(longest + 1):
        given = set(_positional_names(before)[:number])
        left = [
            each for each in before.parameters.values() if each.kind in _BY_NAME and each.name not in given
        ]
        yield number, {each.name for each in left if each.default is each.empty}
        yield number, {each.name for each in left} | _extra_keyword_names(before, after)


def _extra_keyword_names(before: Signature, after: Signature) -> set[str]:
    """Return keywords that old calls may have passed through ``**kwargs``, and that could break ``after``."""
    if not any(each.kind is Parameter.VAR_KEYWORD for each in before.parameters.values()):
        return set()
    own = {each.name for each in before.parameters.values() if each.kind in _BY_NAME}
    return (set(after.parameters) | {_UNUSED_NAME}) - own


def _binding_error(signature: Signature, positional_count: int, keywords: set[str]) -> str | None:
    try:
        signature.bind(*[None] * positional_count, **dict.fromkeys(sorted(keywords)))
    except TypeError as error:
        return str(error)
    return None


def _has_moved_positional(before: Signature, after: Signature) -> bool:
    """Whether a positional argument now goes to a different parameter. A renamed parameter doesn't count."""
    pairs = zip(
        _positional_parameter_names(before, after), _positional_parameter_names(after, before), strict=False
    )
    olds, news = _parameter_names(before), _parameter_names(after)
    return any(old != new and (old in news or new in olds) for old, new in pairs)


def _positional_parameter_names(signature: Signature, other: Signature) -> list[str]:
    """Return the name of the parameter that takes each positional argument; ``*`` stands for ``*args``."""
    plain = _positional_names(signature)
    further = len(_positional_names(other)) + 1 - len(plain)
    return [*plain, *["*"] * further] if "*" in _parameter_names(signature) else plain


def _positional_names(signature: Signature) -> list[str]:
    return [each.name for each in signature.parameters.values() if each.kind in _POSITIONAL]


def _parameter_names(signature: Signature) -> set[str]:
    return {
        "*" if each.kind is Parameter.VAR_POSITIONAL else each.name for each in signature.parameters.values()
    }
