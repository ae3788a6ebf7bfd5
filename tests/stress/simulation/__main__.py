"""`python -m tests.stress.simulation`: see `command.py`."""

import sys

from tests.stress.simulation.command import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
