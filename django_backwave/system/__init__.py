"""All that differs between operating systems. No other module asks which one it runs on.

``posix.py`` and ``windows.py`` export the same names, and the first documents them.
"""

from django_backwave.system.posix import *  # noqa: F403
