"""All that differs between operating systems. No other module asks which one it runs on.

``posix.py`` and ``windows.py`` export the same names, and the first documents them.
"""

import sys

if sys.platform == "win32":
    from django_backwave.system.windows import *  # noqa: F403
else:
    from django_backwave.system.posix import *  # noqa: F403
