"""Detects whether a task was sent with a custom ``argsrepr`` or ``kwargsrepr`` that masks its arguments."""

from typing import Any

from celery.utils.saferepr import saferepr
from kombu.utils import json

#: Celery truncates its default reprs to this length.
MAX_REPR_LENGTH = 1024

#: JSON turns tuples into lists, so the comparison ignores brackets and commas, as in ``(1,)``.
_WITHOUT_BRACKETS = str.maketrans("", "", "()[],")


def are_default_reprs(body: Any, args: str, kwargs: str) -> bool:
    """Whether ``args`` and ``kwargs`` are the reprs that Celery makes by default for this JSON message body.

    Celery doesn't record whether the sender gave custom reprs, so this computes the defaults and compares.
    """
    try:
        *values, links = json.loads(body)
        default_reprs = [saferepr(each, MAX_REPR_LENGTH) for each in values]
    except LookupError, RecursionError, TypeError, ValueError:
        return False
    same = [each.translate(_WITHOUT_BRACKETS) for each in default_reprs] == [
        each.translate(_WITHOUT_BRACKETS) for each in (args, kwargs)
    ]
    # The next tasks of a chain are in the body too, and one of them may have a custom repr.
    return same and "argsrepr" not in str(links)
