"""A program for --with, which fails when the test says so."""

import sys

from shop.notes import block_until_released

if __name__ == "__main__":
    block_until_released("watcher")
    sys.exit(7)
