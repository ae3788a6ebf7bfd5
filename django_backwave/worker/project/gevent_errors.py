"""Names gevent in the errors that its monkey-patching causes, which otherwise seem to be the database's."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from django.core.exceptions import SynchronousOnlyOperation
from django.db import DatabaseError

from django_backwave.core.error_chains import add_error_note

_ADVICE = (
    "gevent has monkey-patched threading in this process, but a worker needs real threads. "
    "Call gevent's patch_all() only in your web server, and not in manage.py, the settings or an app."
)


def gevent_advice(error: BaseException) -> str | None:
    """Return an explanation if gevent has probably caused the error.

    Greenlets share one thread. So they either see the event loop for async handlers, or get each other's
    connections, for which Django raises a plain DatabaseError. An outage raises a subclass of it.
    """
    monkey = sys.modules.get("gevent.monkey")
    is_typical = type(error) in (SynchronousOnlyOperation, DatabaseError)
    return _ADVICE if is_typical and monkey is not None and monkey.is_module_patched("threading") else None


@contextmanager
def annotate_gevent_errors() -> Iterator[None]:
    """Add the explanation as a note to an error of the block, if gevent has probably caused it."""
    try:
        yield
    except Exception as error:
        if advice := gevent_advice(error):
            add_error_note(error, advice)
        raise
