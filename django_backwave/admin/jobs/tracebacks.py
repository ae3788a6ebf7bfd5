"""Shortens a stored traceback to what its reader needs."""

import re

#: A frame of ours or of Celery's, with its lines of code. In an exception group each line begins with a bar.
_MACHINERY = re.compile(
    r'^(?P<bar>(?: +\| )?)  File "[^"\n]*'
    r"(?:django_backwave[/\\](?:worker|features|client|contrib|store|amqp|testing)|-packages[/\\]celery)"
    r'[/\\][^"\n]*", line .*\n(?:(?P=bar)    .*\n)*',
    re.MULTILINE,
)


def shortened(traceback: str, *, message: str) -> str:
    """Leave out our own and Celery's frames, unless there are no others; and the message at the end."""
    theirs = _MACHINERY.sub("", traceback)
    text = theirs if '  File "' in theirs else traceback
    return text.removesuffix(f": {message}\n") if message else text
