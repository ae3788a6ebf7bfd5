"""Detects whether a task was sent with a custom ``argsrepr`` or ``kwargsrepr`` that masks its arguments."""

from typing import Any

from celery.utils.saferepr import saferepr
from kombu.utils import json

#: Celery truncates its default reprs to this length.
MAX_REPR_LENGTH = 1024

#: JSON turns tuples into lists, so the comparison ignores brackets and commas, as in ``(1,)``.
_WITHOUT_BRACKETS = str.maketrans("", "", "()[],")


def are_default_reprs(body: Any, args: str, kwargs: str) -> bool:
    """Whether these reprs are Celery's defaults for a message's JSON body. Celery doesn't record that."""
    try:
        *values, links = json.loads(body)
        spelled = [saferepr(each, MAX_REPR_LENGTH) for each in values]
    except (LookupError, RecursionError, TypeError, ValueError):
        return False
    same = [each.translate(_WITHOUT_BRACKETS) for each in spelled] == [
        each.translate(_WITHOUT_BRACKETS) for each in (args, kwargs)
    ]
    return same and "argsrepr" not in str(links)  # the body also has the arguments of a chain's next tasks
