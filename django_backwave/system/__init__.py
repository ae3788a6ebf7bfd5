"""All code that differs between operating systems. No other package checks which system it runs on.

``posix.py`` and ``windows.py`` export the same names, which ``posix.py`` documents. The two
``*_subprocesses.py`` files track a runner's subprocesses. ``linux.py`` has the features that only Linux has,
and ``linux_process_family.py`` finds the subprocesses of a worker that has died.
"""

import sys

if sys.platform == "win32":
    from django_backwave.system.windows import *  # noqa: F403
else:
    from django_backwave.system.posix import *  # noqa: F403
