"""A program for --with, which fails when the test says so."""

import sys

from shop.notes import hold

if __name__ == "__main__":
    hold("watcher")
    sys.exit(7)
