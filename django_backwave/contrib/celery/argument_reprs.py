"""Tells whether a task was sent with texts that stand for its arguments."""

from typing import Any

from celery.utils.saferepr import saferepr
from kombu.utils import json

#: Celery cuts its own texts at this length.
LENGTH = 1024

#: JSON makes lists of tuples, so brackets and the comma in ``(1,)`` say nothing.
_WITHOUT_BRACKETS = str.maketrans("", "", "()[],")


def are_celerys_own(body: Any, args: str, kwargs: str) -> bool:
    """Whether these texts only spell a message's JSON body. Celery doesn't record who has made them."""
    try:
        *values, links = json.loads(body)
        spelled = [saferepr(each, LENGTH) for each in values]
    except (LookupError, RecursionError, TypeError, ValueError):
        return False
    same = [each.translate(_WITHOUT_BRACKETS) for each in spelled] == [
        each.translate(_WITHOUT_BRACKETS) for each in (args, kwargs)
    ]
    return same and "argsrepr" not in str(links)  # the body also has the arguments of a chain's next tasks
