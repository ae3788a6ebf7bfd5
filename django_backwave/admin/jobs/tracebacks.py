"""Removes BackWave's and Celery's own frames from a stored traceback."""

import re

#: Matches one traceback frame in BackWave's or Celery's code, with its source lines. It allows for the "|"
#: that starts each line in the traceback of an exception group.
_INTERNAL_FRAME = re.compile(
    r'^(?P<bar>(?: +\| )?)  File "[^"\n]*'
    r"(?:django_backwave[/\\](?:worker|features|client|contrib|store|amqp|testing)|-packages[/\\]celery)"
    r'[/\\][^"\n]*", line .*\n(?:(?P=bar)    .*\n)*',
    re.MULTILINE,
)


def shorten_traceback(traceback: str, *, message: str) -> str:
    """Remove BackWave's and Celery's frames from a traceback, and the error message from its last line.

    If the traceback has no other frames, all frames are kept.
    """
    app_frames = _INTERNAL_FRAME.sub("", traceback)
    text = app_frames if '  File "' in app_frames else traceback
    return text.removesuffix(f": {message}\n") if message else text
