"""Recognizes a call that failed because a decorator passed on a keyword which the handler lacks.

A keyword that a decorator names is accepted before the call, because the decorator may take it for itself.
Only the call shows whether the decorator merely reads it, and so whether the job needs a newer handler.
"""

import inspect
import re
from traceback import walk_tb
from types import FunctionType

from django_backwave.client import registry
from django_backwave.client.arguments.type_tags import parse_payload
from django_backwave.client.jobs import BackWaveTask
from django_backwave.core.error_chains import walk_error_chain
from django_backwave.exceptions import GiveUp, Snooze
from django_backwave.store.database.errors import safe_message

#: Python's message begins with the function's name. That of ``Signature.bind()`` has no name.
_REJECTION = re.compile(r"(?:(?P<function>\S+)\(\) )?got an unexpected keyword argument '(?P<keyword>\w+)'")


class KeywordRejected(Exception):
    """The handler has not begun, because it lacks one of the job's keywords. The job is unroutable."""


def raise_if_keyword_rejected(error: BaseException, task: BackWaveTask, payload: str) -> None:
    """Raise KeywordRejected if the error of a decorated handler means that the job doesn't fit it."""
    handler = inspect.unwrap(task.func)
    if not (isinstance(error, Exception) and handler is not task.func and inspect.isfunction(handler)):
        return
    if isinstance(error, GiveUp | Snooze):
        return  # the decorator has chosen the outcome
    frames = (frame for each in walk_error_chain(error) for frame, _ in walk_tb(each.__traceback__))
    if any(frame.f_code is handler.__code__ for frame in frames):
        return  # the handler's body has begun
    # A decorator may raise its own error from the TypeError. If that is only the error's context, the
    # decorator may have called the handler again without the keyword, and failed for another reason.
    for each in walk_error_chain(error, with_contexts=False):
        found = _REJECTION.match(safe_message(each)) if type(each) is TypeError else None
        if (
            found is not None
            and (found["function"] == handler.__qualname__ or _is_from_binding_to(handler, each))
            and found["keyword"] in registry.decorator_keywords(task.func, parse_payload(payload).kwargs)
        ):
            raise KeywordRejected(
                f"the arguments do not fit {task.module_path}: "
                f"got an unexpected keyword argument {found['keyword']!r}"
            ) from error


def _is_from_binding_to(handler: FunctionType, error: BaseException) -> bool:
    """Whether ``Signature.bind()`` has raised the error for the handler's parameters.

    A decorator may also bind another function's, after the handler has done its work.
    """
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    signatures = (each.f_locals.get("self") for each in frames if each.f_globals is vars(inspect))
    names = list(registry.signature_of(handler).parameters)
    return any(isinstance(each, inspect.Signature) and list(each.parameters) == names for each in signatures)
