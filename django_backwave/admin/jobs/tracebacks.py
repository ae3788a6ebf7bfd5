"""Removes BackWave's and Celery's own frames from a stored traceback."""

import re

#: Matches a BackWave or Celery frame with its source lines. In an exception group, lines start with "|".
_INTERNAL_FRAME = re.compile(
    r'^(?P<bar>(?: +\| )?)  File "[^"\n]*'
    r"(?:django_backwave[/\\](?:worker|features|client|contrib|store|amqp|testing)|-packages[/\\]celery)"
    r'[/\\][^"\n]*", line .*\n(?:(?P=bar)    .*\n)*',
    re.MULTILINE,
)


def shorten_traceback(traceback: str, *, message: str) -> str:
    """Remove the internal frames, unless no others remain, and the error message at the end."""
    app_frames = _INTERNAL_FRAME.sub("", traceback)
    text = app_frames if '  File "' in app_frames else traceback
    return text.removesuffix(f": {message}\n") if message else text
