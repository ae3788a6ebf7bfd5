#!/usr/bin/env python
"""Django's command line for the test project.

Tests start workers with it, as processes of their own, against the very database of the test:

    command = [sys.executable, "tests/manage.py", "backwave_worker", "--drain"]
    subprocess.Popen(command, env=child_environment())

`child_environment` is in `tests/support/databases.py`, which explains the variables: above all
BACKWAVE_TEST_DATABASE_NAME for the database, and BACKWAVE_TEST_DATABASE_URL for another server,
host or port. With none of them set this is a project on an empty SQLite database in memory, good
enough for `makemigrations --check`.
"""

import atexit
import gc
import os
import sys
from pathlib import Path


def main() -> None:
    """Run one management command."""
    # Python puts this file's folder on the path, but `tests` and the package lie one above.
    sys.path[0] = str(Path(__file__).resolve().parent.parent)
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")

    # Imports make many objects and little garbage, so collections during them and at the exit only take time.
    gc.disable()
    atexit.register(gc.freeze)

    from django.core.management import execute_from_command_line

    from tests.support import fork_server, subprocess_coverage

    subprocess_coverage.save_when_asked()
    while sys.argv[1:] in ([fork_server.BASE], [fork_server.TEMPLATE]):
        fork_server.serve_forks()
    gc.freeze()
    gc.enable()
    execute_from_command_line(sys.argv)


if __name__ == "__main__":
    main()
